"""Cluster-wide locks, process names and singletons, compatible with OTP's ``global`` module.

Start with `cluster.py`, which wires the parts of one node together, from a `context.py`.

=============  ====================================================================================
locks          `locks.py` holds them for local tasks; each has a `lock_owner.py`, which requests it
               by the algorithm in `lock_protocol.py`; `lock_server.py` grants them
many locks     `lock_batches.py` combines their messages, and `lock_slots.py` limits their number
names          `names.py` has the interface, and serves guests; `member_names.py` serves members,
               from the table in `name_table.py`
members        `member.py` runs the merges that `merging.py` decides, with `messages.py`;
               `partitions.py` dials missing members, and prevents overlapping partitions
singletons     `singletons.py` elects the owner, and lets a standby take over; `singleton_jobs.py`
               runs the owner's job, which can be a `singleton_server.py`; `candidates.py` and
               `singleton_crashes.py` report on them
the quorum     `quorum.py` decides whether the node may own anything; `quorum_keeper.py` feeds it,
               `peer_search.py` finds out whether lost peers have exited, and `hub_check.py`
               whether an only peer has other peers
leaving        `exclusive_work.py` stops all owners before their node leaves
on asyncio     `asyncio_cleanup.py` cancels an owner without interrupting its cleanup
=============  ====================================================================================

Terms used in this package:

- A *member* keeps a full copy of the table of global names. Visible BEAM nodes are members, and so
  are Python nodes opened with ``member=True``.
- A *guest* is any other Python node. It has no table, and calls a connected member to register or
  look up a name. Guests take and grant locks like members do.
- A *merge* is the exchange of name tables when two members connect.
- The *names lock* is the lock on the resource ``global``. A node holds it while it changes names.
- A lock has a *resource* (what is locked), a *requester* (on whose behalf), and one or more
  *owners* (the processes that hold it for that requester), as in ``global:set_lock``.
"""
