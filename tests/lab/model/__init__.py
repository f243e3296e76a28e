"""Checks the real `Machine` of ownership in every order of events, up to a budget of faults.

``python -m tests.lab.model`` runs the quick searches, and ``--large`` the others. The invariants:

- No two nodes ever run code under the lock, including the cleanup after a cancellation.
- From every state, the cluster can come to rest with an owner, unless the rules accept a stall.

==================  ===============================================================================
`assumptions.py`    everything that is taken for granted; read it first
`searches.py`       the clusters and the budgets that are searched
`search.py`         the search, the faults and the invariants
`world.py`          connections, dials, discovery, and the code under the lock
`machines.py`       the machine as a value, whose steps are computed only once
`scenario.py`       the format of counterexamples, which are kept in ``tests/owners/scenarios``
==================  ===============================================================================

The search covers every order of the events of one instant. It samples time: a fault strikes at a
deadline or half a second before it, and one whole side of a cut notices it either as early as
possible, or as late. Each lock waits, and is used as soon as it is taken. A retry can start at any
such time, unless a silent link already holds `MAX_BACKLOG` messages of that node.

It does not cover the driver, BEAM nodes, clients, several locks, unused shards, nodes that share a
host, strategies that list only what they reach, failures of discovery, or the delay before a redial
or a repeated question for peers. ``tests.lab.schedules`` runs whole nodes, in random orders.
"""
