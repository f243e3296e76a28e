"""A witness for stored keys. Two clusters share one PostgreSQL, so every key has two owners.

Workers are killed, frozen and cut off from the database, and the database restarts. Meanwhile,
callers change, delete, read and watch a few keys through both clusters. The invariants are:

- No acknowledged change is lost, no request is saved twice, and a refused one is not saved.
- No read is stale, and a repeat with an idempotency key gets the first answer.
- Planned calls run exactly once and in order. No timer is early, and no cancelled one runs.
- A watcher never fails or goes backwards, and gets the last state.

`accounts.py` has the workers' functions, `callers.py` the calls, and `audit.py` the checks. The
simulation in `schedules/stored.py` uses these too. `processes.py` has the real processes and their
faults, and `proxy.py` those between them and the database.
"""
