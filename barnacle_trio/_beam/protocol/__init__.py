"""The wire format of a connection, and the rules that need no socket. Nothing here does I/O.

==============  ======================================================================
`frames.py`     the flags of the handshake, and the frames that follow it
`fragments.py`  divides a large message into frames, and reassembles it
`control.py`    the control message in a frame: a send, a link, a monitor, an exit
`probes.py`     when to send ticks and probes, and when a silent peer counts as failed
`pg.py`         the messages of OTP's process groups
`system.py`     the replies to OTP's ``sys`` module
==============  ======================================================================
"""
