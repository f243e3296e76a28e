"""Collects a node's status and metrics."""
