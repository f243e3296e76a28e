"""The node of a program that only calls others: `open_client_node`, and `blocking.Client`."""
