"""Reads a node's settings from arguments, variables and flags.

====================  ==========================================================================
the order             `precedence.py` chooses among these sources, also for clients and commands
the arguments         `settings.py` completes those of `open_node` from the other sources
the variables         `name_variable.py`, `tls_variables.py`
the flags of ``erl``  `erl_flags.py` splits them; `options.py` interprets them
====================  ==========================================================================
"""
