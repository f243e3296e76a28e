"""Cluster-wide locks, process names and singletons, compatible with OTP's ``global`` module.

Start with `cluster.py`, which wires the parts of one node together, from a `context.py`.

====================  =============================================================================
`singletons/`         jobs that run on one node
`names/`              OTP's global names
`locks/`              the I/O of locks, and the blocks that hold them
`rules/`              the state machine that decides who owns a lock
`peers_of_peers.py`   finds the nodes that an unlisted node does not know
`keys.py`             identifies locks and names
`exclusive_work.py`   stops all owners before their node leaves
`asyncio_cleanup.py`  cancels an owner without interrupting its cleanup
====================  =============================================================================

A lock has a *resource* (what is locked), a *requester* (on whose behalf), and one or more *owners*
(the processes that hold it for that requester), as in ``global:set_lock``.
"""
