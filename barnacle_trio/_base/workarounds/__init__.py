"""Guesses: code that relies on private names, error messages, frames or source text.

No public API offers what this code needs. Add no more of it: where a guess is wrong, the manual
says what to write instead. A guess about the cause of a user's exception only adds a note to it.

A new release of Python or of a library can break a guess, often silently. Check each entry against
the release, and run its tests, including the slow ones.

In this folder:

`asyncio_advice.py` - tests/aio/test_missing_wrapper.py
    The error messages and module names of asyncio, Trio, AnyIO and aiohttp.
`asyncio_runner.py` - tests/aio/test_aio.py
    The form of the SIGINT handler of `asyncio.Runner`.
`frames.py` - tests/execution/test_threads.py, tests/aio/test_aio.py
    The frames of `trio.from_thread`, of futures and of asyncio's loop.
`interrupts.py` - tests/node/test_interrupt.py
    The frame in which Trio raises Ctrl-C.
`logging_config.py` - tests/cli/test_serve_logging.py, tests/calls/remote/test_error_reports.py
    ``loggerDict`` and a logger's ``disabled``; structlog's ``_logger`` and ``_name``.
`mock_clock.py` - tests/testing/test_mock_clock.py
    A `MockClock` can be changed while it runs.
`spawning.py` - tests/execution/test_process_pool.py
    The ``_inheriting`` of a `multiprocessing` process.
`thread_advice.py` - tests/execution/test_thread_advice.py
    The errors that Trio, sniffio, AnyIO and asyncio raise in a thread without a loop.
`trio_internals.py` - tests/execution/test_leaked_scopes.py
    Trio's ``_cancel_status`` and ``_pending_excs``.

In the conversion of values:

`_conversion/class_validators.py` - tests/conversion/test_class_validators.py
    Pydantic marks a validator with a ``decorator_info`` whose class has "Validator" in its name,
    and keeps those of its dataclasses in ``__pydantic_decorators__``.
`_conversion/constraints.py` - tests/conversion/test_constraints.py
    The class names of the constraints of pydantic, annotated_types and msgspec.
`_conversion/errors.py` - tests/conversion/test_libraries.py
    SQLAlchemy keeps the names of fields in ``_sa_instance_state``.
`_conversion/extra_items.py` - tests/conversion/test_extra_items.py
    The module of a `TypedDict`'s metaclass has the ``NoExtraItems`` that the class uses.
`_conversion/frozen_time.py` - tests/testing/test_other_tools.py
    The module and the bases of freezegun's classes.
`_conversion/generics.py` - tests/conversion/test_type_arguments.py
    The keys of ``__pydantic_generic_metadata__``, which other files of that folder read too.
`_conversion/hints.py` - tests/conversion/test_type_arguments.py
    The name of pydantic's ``PydanticRecursiveRef``.
`_conversion/pydantic_classes.py` - tests/conversion/test_records.py
    The structure of pydantic's core schemas; SQLModel's ``__sqlmodel_relationships__``.
`_conversion/record_classes.py` - tests/conversion/test_constructors.py
    The file names of the methods that dataclasses and attrs generate.
`_conversion/scopes.py` - tests/conversion/test_deferred_annotations.py
    An ``__annotate__`` function sees its class through ``__classdict__`` in its closure, which is
    replaced, and ``co_names`` has the names that it uses. `NamedTuple` wraps that function in
    another of the same name. A ``TypeAliasType`` is recognized by the name of its class.

Elsewhere:

`_base/callables.py` - tests/status/test_secrets.py
    A ``__repr__`` is handwritten if its code has the file name of its class's module.
`_base/stacks.py`, `_node/monitoring/watchdog.py` - tests/node/monitoring/test_watchdog.py
    The frames of a thread show which user code blocks it, and those outside of the first coroutine
    run the event loop. Only log messages and the status depend on this.
`_beam/connections/tls_stream.py` - tests/beam/connections/test_tls.py
    OpenSSL's error message names the alert that the peer has sent.
`_calls/remote/invocation.py` - tests/calls/remote/test_calls.py
    A function is only declared if its own frame raises a bare `NotImplementedError`.
`_calls/remote/source.py` - tests/calls/remote/test_declarations.py and
tests/calls/remote/test_decorators.py
    A function's file still has its source. A wrapper that lacks `functools.wraps` has the function
    in its closure, and the decorator in its qualified name.
`_calls/remote/validation_errors.py` - tests/calls/remote/test_listed_exceptions.py
    A pydantic error hides its inputs unless its message contains "input_value=".
`_core/strategy.py` - tests/status/test_own_strategy.py
    A user's `DiscoveryError` lacks the text of its cause if it is empty, or ends with a colon.
`_execution/shared_tasks.py` - tests/calls/remote/test_propagation.py
    If ``Task.context`` of a running task is assigned, Trio uses it from the next step on.
`_status/journal.py` - tests/status/test_tracker.py
    A summary has reported a change if it contains the text of that change.
`cli/_lifespan.py` - tests/cli/test_serve_lifespan.py
    ``Cancelled.source`` is "nursery" if a task has failed, which Trio does not document.
`cli/_modules.py` - tests/project/test_lazy_imports.py
    Only a module's source shows whether a lazy name comes from ``import x`` or ``from x import y``.
`strategies/_dns/system.py` - tests/strategies/test_dns_system.py
    dnspython passes ``timeout`` and ``max_size`` to ``async_query`` as keywords.
`_postgres/connection.py`, `_postgres/dsn.py` -
tests/strategies/test_postgres_faults.py
    The messages of libpq, which has no error code for a connection that fails.
"""
