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

==================  ================================================================================
waiting jobs        `backlog.py` and `pending.py` at the submitter, `queue_items.py` at the worker;
                    `fair_queue.py` orders both sides, also under overload
choosing a worker   `roster.py` lists them, `routing.py` decides which may get a job, and
                    `avoidance.py` finds those that keep failing
running a job       it arrives through `sessions.py` or `plain_calls.py`, runs in `turns.py`, and
                    ends as the `Job` of `job.py`
how many at a time  `grant_size.py`, `turn_size.py` and `pipeline.py`, with `averages.py`;
                    `slot_gate.py` holds back the slots of a function whose calls may not be safe to
                    overlap
`Node.run_jobs`     `bulk.py`
busy workers        `backpressure.py` passes their load on through a function that calls them
both processes      `protocol.py` has the messages, `endpoint.py` sends and receives them, and
                    `timers.py` has the timers
==================  ================================================================================

A job's *nesting level* says whether another job waits for it, and whether that one holds a lock.
Workers use it to prevent deadlocks; see `Level` in `protocol.py`, and `slots.py`.
"""
