"""Everything that differs between Linux, macOS and Windows.

Other systems are treated like macOS, as BSD systems. If a system cannot answer a question, the
functions here give the safe answer.
"""
