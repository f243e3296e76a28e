"""Runs functions on other nodes: jobs, streams and remote functions."""
