"""Keeps a cluster connected: strategies, the loop and the supervisor."""
