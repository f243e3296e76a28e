"""Work that any node of the cluster can run: remote functions, jobs and streams.

This folder decides where and when a function runs. `_execution/` runs it, and `_conversion/`
converts its arguments and its result.

================  ================================================================================
`remote/`         ``@remote``, `Node.run` and `Node.serve`: typed calls on top of jobs and streams
`shards/`         `Shards`: one owner for each key, its state, and its hand-over
`stored/`         `Stored`: keys whose calls are transactions in the user's database
`jobs/`           the queues: which worker gets a job, slots, overload and retries
`streams/`        the items of a generator on another node, and their flow control
`table/`          the counts and the problems that ``barnacle functions`` shows
`host.py`         the parts of the node that calls use
`module_name.py`  finds the module of a function, even in the main program
`unserved.py`     explains why a job, a call or a stream has found no worker
================  ================================================================================
"""
