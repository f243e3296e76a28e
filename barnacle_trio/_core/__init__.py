"""Keeps a cluster connected: the loop, what it asks of a strategy, and the supervisor.

The core knows strategies and nodes only through protocols. The built-in strategies are in
`strategies/`, and the built-in transport is the `Node` of `_node/`.

=================  =============================================================
`strategy.py`      what a strategy is, and how to call one
`keep_serving.py`  runs the background task of a strategy
`transport.py`     what a transport is: it connects, disconnects and lists nodes
`loop/`            the barnacle: rounds, dials, backoff, pruning and events
`supervision/`     `supervise`, and the parts of every restart loop
=================  =============================================================
"""
