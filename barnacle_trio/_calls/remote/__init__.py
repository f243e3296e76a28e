"""Remote functions: typed calls on top of jobs and streams.

`function.py` defines them, and `signature.py` converts what they take and return. `exceptions.py`
and `validation_errors.py` convert what they raise. `source.py` and `implementation.py` find
mistakes in a definition. `protocol.py` has the names and terms, which docs/internals/protocol.md
describes.

===========  =====================================  ==========================================
topic        caller's side                          worker's side
===========  =====================================  ==========================================
a call       `call.py`, `caller.py`                 `serving.py`, `handler.py`, `invocation.py`
many calls   `many.py`, `many_timeouts.py`          `batches.py`
a stream     `reading.py`, `stream_attempt.py`      `stream_server.py`
===========  =====================================  ==========================================

During a deployment, `declaration.py`, `module_name.py`, `layouts.py`, `versions.py` and
`binding.py` match the two sides' versions of a function. `tracing.py`, `propagation.py`,
`results.py` and `statistics.py` serve both sides, and `host.py` is what both need from their node.
`workers.py` lists a function's workers, and `directory.py` explains why a call has found none.
`wrappers.py` calls an ``async def`` through a decorator's plain wrapper.

A call's *nesting level* says whether another call waits for it, and whether that one holds a lock.
Workers use it to prevent deadlocks, as for any job.
"""
