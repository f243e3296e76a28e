"""General-purpose helpers for validation, logging, sockets and tasks."""
