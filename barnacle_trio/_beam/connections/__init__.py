"""Connections with peers: dialling, accepting, reading, writing and failure detection."""
