"""Reads a node's settings from arguments, variables and flags."""
