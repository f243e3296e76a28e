"""Code that relies on the private names, error messages or frames of other libraries.

No public API offers what these modules need. Add no more of them: where a guess is wrong, the
manual says what to write instead.

A new release of Python or Trio can break them, often silently. Check each row against the release,
and run its tests, including the slow ones.

=================  ==============================================  ==============================
module             relies on                                       tests
=================  ==============================================  ==============================
asyncio_advice     error messages and module names of asyncio,     aio/test_missing_wrapper.py
                   Trio, AnyIO and aiohttp
asyncio_runner     the form of `asyncio.Runner`'s SIGINT handler   aio/test_aio.py
frames             the frames of `trio.from_thread`, of futures    execution/test_threads.py,
                   and of asyncio's loop                           aio/test_aio.py
interrupts         the frame in which Trio raises Ctrl-C           node/test_interrupt.py
logging_config     ``loggerDict`` and a logger's ``disabled``;     cli/test_serve_logging.py,
                   structlog's ``_logger`` and ``_name``           remote/test_error_reports.py
mock_clock         changing a `MockClock` while it runs            testing/test_mock_clock.py
spawning           ``_inheriting`` of a `multiprocessing` process  execution/test_process_pool.py
thread_advice      the errors that Trio, sniffio, AnyIO and        execution/
                   asyncio raise in a thread without a loop        test_thread_advice.py
trio_internals     ``_cancel_status`` and ``_pending_excs``        execution/test_leaked_scopes.py
=================  ==============================================  ==============================

Four more are in `_conversion`, with tests in conversion/: `hints.qualifier_of` reads the ``_name``
of a typing form, `hints.model_hints` recognizes ``PydanticRecursiveRef`` by its name, `scopes`
replaces the ``__classdict__`` in the closure of an ``__annotate__`` function, and `record_classes`
recognizes generated methods by their file name.

Another is in `cli._lifespan`, with tests in cli/test_serve_lifespan.py: it compares
``Cancelled.source`` with ``"nursery"``, which Trio does not document.

`_execution.shared_tasks` assigns ``Task.context`` of a running Trio task, and needs Trio to use the
new context from the next step on. Its tests are in calls/remote/test_propagation.py.

`strategies._dns.system` needs dnspython to pass ``timeout`` and ``max_size`` to ``async_query`` as
keywords. Its tests are in strategies/test_dns_system.py.
"""
