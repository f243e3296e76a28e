"""Runs user functions in Trio tasks, threads or worker processes.

Start with `executor.py`, the interface and its rules. `executors.py` chooses an implementation:

================  ======================  ====================================================
runs in           executor                built on
================  ======================  ====================================================
a Trio task       `task_executor.py`      `shared_tasks.py`, `disposable_task.py`
an asyncio task   `asyncio_executor.py`
a thread          `thread_executor.py`    `thread_pool.py`
a worker process  `process_executor.py`   `process_pool.py`, `process_submission.py`,
                                          `journal.py`, `log_forwarding.py`, `busy_threads.py`;
                                          the worker process itself runs `worker_main.py`
================  ======================  ====================================================

`containment.py` keeps an exception within its call, where it becomes a `Failure` (`failure.py`).
`failure_log.py` logs that, `stacks.py` carries it through ``erpc``, `pickling.py` carries it out of
a worker process, and `rebuilding.py` copies the exception. `limit.py` limits threads and processes,
`running.py` logs jobs that ignore a cancellation, and `item_buffer.py` holds a generator's items.

A function's *slowness* is its recent run time, in multiples of the time that a separate thread
costs. It is zero for a quick function, whose calls share one thread. In a *handoff*, the event loop
passes a call to a thread and blocks briefly for the result, which is cheaper than being woken.
"""
