"""Streams: items that a generator yields on one node and a caller reads on another.

`server.py` runs the generator, and `reader.py` reads its items; `protocol.py` has their messages.
`window.py` decides how far the server may send ahead of the reader. `_calls/remote/` adds the queue
and the conversions of a remote generator.
"""
