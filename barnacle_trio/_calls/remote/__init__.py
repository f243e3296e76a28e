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
all workers  `everywhere.py`, `search.py`,          `census.py`
             `incomplete.py`
a stream     `reading.py`, `stream_attempt.py`      `stream_server.py`
by key       `keys.py`, `key_parameter.py`          `keyed_serving.py`
===========  =====================================  ==========================================

During a deployment, the two sides have different versions of a function. `binding.py` fits a call
to the worker's version, or refuses it. It compares what `declaration.py` says about each: the
parameters, the module and the fields of records (`layouts.py`). `versions.py` remembers the version
of each worker.

`tracing.py` creates spans, `propagation.py` carries context variables, `statistics.py` counts the
calls, and `results.py` explains too large a result. `host.py` is what both sides need of a node.
`workers.py` lists a function's workers, and `directory.py` explains why a call has found none.
`wrappers.py` calls an ``async def`` through a decorator's plain wrapper.

A call's *nesting level* says whether another call waits for it, and whether that one holds a lock.
Workers use it to prevent deadlocks, as for any job.
"""
