"""Restarts tasks."""
