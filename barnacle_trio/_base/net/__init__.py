"""Sockets: listening, connecting and reading."""
