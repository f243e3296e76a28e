"""The loop that discovers nodes and keeps them connected.

Start with `barnacle.py`: it has the nursery and its tasks, the cancel scopes for pause and
shutdown, and the loop that restarts the poller. Then read `Poller.run_round` in `poller.py`, which
is one round from top to bottom.

Decisions are kept apart from the tasks that carry them out:

======================  ==============================  =====================
question                decided in                      carried out in
======================  ==============================  =====================
when is the next round  `pacing.py`                     `poller.py`
who is dialled, when    `plan.py`, `dial_queue.py`      `dials.py`
who is kept in outages  `assumed_peers.py`              `connections.py`
who is disconnected     `pruning.py`                    `connections.py`
which failures to log   `logged_failures.py`            `dials.py`
======================  ==============================  =====================

=====================  ======================================================================
`api.py`               `open_barnacle` and the other entry points; `options.py` checks them
`peers.py`             the plan's record of a peer, with its backoff and its quarantine
`hooks.py`             what a `Node` offers beyond the protocols in `_core/transport.py`
`joining.py`           makes the operations of a starting node wait for the first round
`listeners.py`         the channels that carry events to users
`reporter.py`          statistics, log lines and the status, which says who is wanted
`strategy_service.py`  the background task of a strategy, and the steps of a drain
`listings.py`          tells the node what discovery lists, for its locks
`withdrawals.py`       keeps a draining node discoverable while it may own a lock
`remote_control.py`    the process through which other nodes control a barnacle
=====================  ======================================================================
"""
