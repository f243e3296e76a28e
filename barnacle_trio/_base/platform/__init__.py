"""Everything that differs between Linux, macOS and Windows.

Other systems are treated like macOS, as BSD systems. If a system cannot answer a question, the
functions here give the safe answer.

=========  =========================================================================================
sockets    `sockets.py`, `listeners.py`, `multicast.py`, `interfaces.py`; `retransmission.py` limits
           TCP's retransmission delay
processes  `processes.py`; `detach.py` passes sockets to a process that outlives this one, and
           `scheduling.py` asks how a thread was scheduled
files      `files.py`; `stdout.py` writes the output of the command
messages   `advice.py` has the commands that they suggest, and `times.py` the range of valid times
=========  =========================================================================================
"""
