"""Streams: items that a generator yields on one node and a caller reads on another."""
