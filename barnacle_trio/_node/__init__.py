"""`Node`, and the code that configures, starts, watches and drains it.

Start with `open_node` in `open.py`. It calls `setup.py`, which checks the arguments and runs the
background tasks. `runtime.py` creates the parts of a node and connects them, and `Node` in
`node.py` is a facade over these parts. What a part does belongs in `_beam/` or `_calls/`.

=============  ========================================================================
`config/`      the settings, from arguments, variables and the flags of ``erl``
`leaving/`     the drain, `Node.drain_on_signal`, and the delivery of the last messages
`monitoring/`  the status, the metrics, and the watchdog for a blocked event loop
`current.py`   `current_node`, which reads what `serving_node.py` records
`options.py`   `DYNAMIC_NAME`
`liveness.py`  `Node.ping` and `Node.wait_for_process`
=============  ========================================================================
"""
