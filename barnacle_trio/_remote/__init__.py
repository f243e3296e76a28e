"""Remote functions: typed calls on top of jobs and streams.

`function.py` defines them, and `signature.py` and `exceptions.py` convert what they take, return
and raise. `serving.py` and `handler.py` are the worker's side. `call.py` is the caller's side, on
which `many.py` and `reading.py` build. docs/internals/protocol.md describes the messages.
"""
