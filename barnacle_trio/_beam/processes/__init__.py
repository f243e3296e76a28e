"""The processes of this node: mailboxes, links, monitors, calls and groups.

Start with `router.py`: it manages the processes in `table.py`, and routes each incoming signal to
one of them. Outgoing signals leave through `signals.py`.

===================  ========================================================================
messages             `messaging.py` sends, `inbox.py` queues, and `mailbox.py` is the public API
links and monitors   `links.py`, `monitors.py`
outgoing calls       `messaging.py` (gen_servers) and `rpc.py`, both built on `pending.py`;
                     `group_leader.py` logs what the called function prints
incoming calls       `gen_server.py`, `exposed.py`; `active_calls.py` counts them for a drain
OTP's services       `groups.py` (``pg``), `node_services.py` (``net_kernel``, ``rex``)
`fast_path/`         subclasses that handle the most common signals in fewer steps
===================  ========================================================================
"""
