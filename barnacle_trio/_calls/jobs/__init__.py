"""Jobs: work that any node of a cluster can run.

A submitter queues its jobs locally, and tells workers that it has jobs ready (a reservation).
A worker with a free slot replies with permission to send jobs (a grant), and only then does the
submitter send them. docs/internals/scheduling.md defines the terms and explains the algorithms.
docs/reference/functions.md states the rules for users, and docs/internals/protocol.md describes the
messages.

Each side has a core without I/O, which makes the decisions, and a process around it:

=========  ===============  ==============
side       core             process
=========  ===============  ==============
submitter  `dispatcher.py`  `submitter.py`
worker     `scheduler.py`   `worker.py`
=========  ===============  ==============

`routing.py` decides which workers may get a call, and `avoidance.py` finds those that keep failing.
Jobs reach a worker through `sessions.py` or `plain_calls.py`, and run in `turns.py`.
`slot_gate.py` holds back the slots of a function whose calls may not be safe to overlap.

A job's *nesting level* says whether another job waits for it, and whether that one holds a lock.
Workers use it to prevent deadlocks; see `Level` in `protocol.py`, and `slots.py`.
"""
