"""The node of a program that only calls others: `open_client_node`, and `blocking.Client`.

`node.py` opens a hidden node and its barnacle. `quiet_start.py` keeps them from warning only
because the client has started before its workers.
"""
