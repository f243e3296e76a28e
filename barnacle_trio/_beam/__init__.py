"""Distributed Erlang: what makes a Python program a node of an Erlang cluster.

Each folder builds on those below it. `_node/runtime.py` assembles their parts into a node.

==============  =========================================================================
`processes/`    mailboxes, links, monitors, gen_servers, ``erpc`` and process groups
`connections/`  dials, handshakes, cookies, TLS, reading, writing, and the table of peers
`protocol/`     the wire format, and the rules of failure detection, without I/O
==============  =========================================================================
"""
