"""The steps by which a node leaves its cluster."""
