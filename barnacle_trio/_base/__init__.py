"""The lowest layer: errors, names, events, and the helpers that several other layers need.

Nothing here imports the rest of the package. A helper that only one folder needs belongs there.

================  =================================================================================
public types      `errors.py`, `events.py`, `names.py`; `exports.py` publishes private names, and
                  `dataclasses.py` keeps pickles readable
users' arguments  `validation.py`, `callables.py`, `environment.py`; `matching.py` filters node
                  names, and `blocks.py` explains the misuse of a context manager
users' code       `user_code.py` keeps its bugs out of our tasks, and `stacks.py` finds it
                  in a running thread or coroutine
text and logs     `formatting.py` shows untrusted values, `logs.py` limits log lines, and
                  `erlang_escapes.py` decodes Erlang's escape sequences
limits            `rates.py` has rate limits and backoff, and `containers.py` bounded containers
tasks             `background.py` runs them during a block, `values.py` lets them wait for a value,
                  and `soon.py` calls a function without one; `real_clock.py` is the clock of the
                  Trio runs that the library starts
a call's context  `task_context.py`, `sentry.py`; `propagation.py` registers the variables that
                  travel with a call
the program       `home_thread.py`, `forks.py`, `import_hook.py`, `stop_signals.py`;
                  `anonymous_names.py` reserves a node name without a port mapper
a node's phase    `phase.py` says whether it is running, draining or closed
`net/`            listening, connecting and reading
`platform/`       everything that differs between operating systems
`workarounds/`    everything that relies on the internals of other libraries
================  =================================================================================
"""
