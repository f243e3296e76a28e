"""`Node`, and the code that configures, starts and drains it.

Start with `open_node` in `open.py`. It calls `setup.py`, which checks the arguments and runs the
background tasks. `runtime.py` creates the parts of a node and connects them. `Node` in `node.py` is
a facade over these parts, and `drain.py` has the steps by which a node leaves.

=====================  ======================================================================
the settings           `precedence.py` chooses among the arguments, variables and flags
the arguments          `settings.py` completes those of `open_node` from these sources
the variables          `name_variable.py`, `tls_variables.py`
the flags of ``erl``   `erl_flags.py` splits them; `options.py` interprets them
the status             `status.py` collects it; `status_service.py` exchanges it with peers
metrics                `metrics.py`, `function_metrics.py`
the function table     `function_survey.py` collects it from the peers
`current_node`         `current.py`, `serving_node.py`
`drain_on_signal`      `signal_block.py`, `signal_listeners.py`
`Node.ping`            `liveness.py`, which also implements `Node.wait_for_process`
a blocked event loop   `watchdog.py` keeps the peers connected, and logs the blocking code
=====================  ======================================================================
"""
