"""Runs a job on one node of the cluster: the one that has both its lock and its global name.

`election.py` elects the owner, and lets a standby take over. `jobs.py` runs the owner's job, which
can be a `server.py`. `candidates.py` and `crashes.py` report on them.
"""
