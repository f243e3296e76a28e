"""Sockets: listening, connecting and reading. Nothing here depends on the protocol that they carry.

==========  =====================================================================================
listening   `sockets.py` has helpers for addresses and listeners, and `accepting.py` the accept
            loop; `drain_mark.py` shows this host's other programs that a port's node is draining
connecting  `connecting.py` opens a connection; `dial_progress.py` records which step of a dial
            hangs
reading     `host_loop.py` reads through the asyncio loop that hosts Trio, if there is one
==========  =====================================================================================
"""
