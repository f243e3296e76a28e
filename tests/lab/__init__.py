"""A cluster lab: real nodes on separate hosts, injected faults, and one shared event history.

``python -m tests.lab`` lists the scenarios; ``python -m tests.lab SCENARIO --seed N`` replays one.
It needs root, iproute2 and nftables. The hosts are network namespaces, so this machine's own
network is not affected.

A scenario fails if a node's reports of the loss and the return of a peer do not alternate, if a
connection ends without a fault that explains it, or if a time or count misses its target.
"""
