"""Connections with peers: dialling, accepting, reading, writing and failure detection.

Start with `peers.py`: it has the table of connected peers, and the task that sends ticks and closes
dead connections. This folder carries signals; `_beam/processes/` acts on them.

===================  ===============================================================================
a new connection     `dial.py` or `accept.py`, and then `handshake.py`; `capabilities.py` interprets
                     the peer's flags
the cookie           `cookie.py` reads and selects it; `challenges.py` protects it against guessing
reading              `connection.py`, which also closes the connection; `drops.py` notifies the
                     sender of a dropped message
writing              `writer.py` writes what `send_queue.py` orders; `on_demand.py` starts its task
a slow or dead peer  `_beam/protocol/probes.py` decides that it has failed, and `health.py` that it
                     is slow; `retransmission.py` keeps packet loss from looking like a failure
the network          `network.py` is the interface; `tcp.py` and `tls.py` implement it
TLS connections      `tls_stream.py` checks the peer's certificate, and `tls_records.py` encrypts
TLS settings         `tls_options.py`; `tls_expiry.py` warns before a certificate expires, and
                     `tls_optfile.py` reads Erlang's option file, with `erlang_terms.py`
===================  ===============================================================================
"""
