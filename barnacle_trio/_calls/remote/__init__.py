"""Remote functions: typed calls on top of jobs and streams.

`function.py` defines them, and `signature.py` and `exceptions.py` convert what they take, return
and raise. `source.py` and `implementation.py` find mistakes in a definition.
docs/internals/protocol.md describes the messages.

===========  =====================================  ==========================================
topic        caller's side                          worker's side
===========  =====================================  ==========================================
a call       `call.py`, `caller.py`                 `serving.py`, `handler.py`, `invocation.py`
many calls   `many.py`, `many_timeouts.py`          `batches.py`
a stream     `reading.py`, `stream_attempt.py`      `stream_server.py`
===========  =====================================  ==========================================

During a deployment, `declaration.py`, `module_name.py`, `layouts.py`, `versions.py` and
`binding.py` match the two sides' versions of a function. `tracing.py`, `propagation.py`,
`results.py` and `statistics.py` serve both sides.

A call's *nesting level* says whether another call waits for it, and whether that one holds a lock.
Workers use it to prevent deadlocks, as for any job.
"""
