"""An auction on stored keys. README.md says how to run it."""
