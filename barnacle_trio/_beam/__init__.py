"""Distributed Erlang: nodes, and the Erlang processes that exchange messages between them."""
