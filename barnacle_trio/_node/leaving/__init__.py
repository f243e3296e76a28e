"""The steps by which a node leaves its cluster, or goes out of service for a while.

They advance the node's `Phase`, in `_base/phase.py`, which the lower layers read.

=================  ==============================================================================
`drain.py`         the steps of a drain, in their order; start here
`delivery.py`      waits for the program's last messages to arrive before the connections close,
                   and makes `open_node` raise if they may be lost
`round_trips.py`   the probes by which both learn that a connection has caught up
`signal_block.py`  `Node.drain_on_signal`; its blocks share the handlers of `signal_listeners.py`
`cordon.py`        `Node.cordon`; other nodes ask for it with `cordon_requests.py`
=================  ==============================================================================
"""
