"""The command ``serve``, which runs the remote functions of a user's modules."""

import faulthandler
import io
import signal
import socket
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Literal

import trio
from cyclopts import Parameter

from barnacle_trio import ConfigurationError
from barnacle_trio._base.environment import read_variable
from barnacle_trio._base.platform.processes import after_fork_in_child
from barnacle_trio._base.stop_signals import stop_handlers
from barnacle_trio._base.validation import check_seconds
from barnacle_trio.blocking._hosts import green_thread_library
from . import _django as django
from ._lifespan import Lifespan, check_lifespan_target
from ._modules import check_target, load_functions, load_states, reporting_user_errors
from ._options import Flag, NodeFlags, RepeatedOption, StrategyOption, Verbose
from ._shutdown import limiting_exit_after_error, warn_about_new_handlers
from ._worker import UserProgram, run_worker
from ._worker_log import complete_logging, protect_loggers, unmute_libraries
from ._worker_settings import WorkerSettings, parse_limit, parse_page_address

SERVE_HELP = """A module's functions are those that it decorates with `@remote`, and those that have
an implementation from `implement()`. It does not serve the others that it imports. It also serves
the module's results of `Shards.implement()`.

Examples:

```
barnacle serve shop
barnacle serve shop.orders shop.mail:send --max-concurrent send=20 --loop asyncio
barnacle serve bank --store sqlite:keys.db
barnacle serve --lifespan shop.worker:lifespan --loop asyncio
barnacle serve models --name models@10.0.0.7 --strategy dns:my-app.internal --page 0.0.0.0:4370
```

With DJANGO_SETTINGS_MODULE, Django is set up first, and stale database connections are closed
around each call of a plain function.

SIGTERM or Ctrl-C lets the running calls finish, and exits with code 0. If a function does not stop,
the exit code is 1, at most 5 seconds after the grace period, or 10 with --lifespan. A second signal
exits immediately."""


def serve(
    *modules: str,
    lifespan: Annotated[str | None, Parameter(show_default=False)] = None,
    node: NodeFlags = NodeFlags(),
    strategy: StrategyOption = (),
    store: Annotated[str | None, Parameter(show_default=False)] = None,
    loop: Literal["trio", "asyncio"] = "trio",
    max_concurrent: RepeatedOption = (),
    grace: float = 10.0,
    allow_minority: Flag = False,
    page: Annotated[str | None, Parameter(show_default=False)] = None,
    verbose: Verbose = 0,
) -> None:
    """Run a worker that serves the remote functions of Python modules.

    Without a name, the worker takes a unique one on 127.0.0.1.

    Args:
      modules: MODULE, imported from the current directory, or MODULE:FUNCTION for one function.
      lifespan: MODULE:NAME, a function with @asynccontextmanager and no parameters. It is entered
        before the node opens and left after the drain, and may yield a list of functions to serve.
      strategy: how to discover nodes; see "barnacle help run". Can be repeated. Defaults to
        BARNACLE_STRATEGY, or else to local-epmd. A worker that other hosts can reach needs an
        explicit strategy for locks, singletons and shards, but not for stored keys.
      store: the database for stored keys, sqlite:PATH or postgresql://USER@HOST/DATABASE; see
        "barnacle store". Defaults to BARNACLE_STORE, which is the better place for a password.
      loop: the event loop that async functions are written for.
      max_concurrent: FUNCTION=N, how many calls of a function run at a time. Can be repeated.
      grace: seconds that running calls have to finish after SIGTERM or Ctrl-C.
      allow_minority: keep locks, singletons and shards after losing touch with most of the cluster.
        Both sides of a partition can then own the same thing.
      page: HOST:PORT for the live page, /metrics, /ready and /live. HOST 0.0.0.0 means all IPv4
        addresses, and [::] adds IPv6. An address other than loopback requires a token in
        BARNACLE_PAGE_TOKEN.
    """
    # Importing may load a model for minutes, so the arguments are checked first.
    if not modules and lifespan is None:
        raise ConfigurationError("expected a MODULE to serve, or --lifespan (see --help)")
    for target in modules:
        check_target(target)
    if lifespan is not None:
        check_lifespan_target(lifespan)
    check_seconds("--grace", grace, allow_zero=True, finite=True)
    settings = WorkerSettings(
        flags=node,
        strategy_words=strategy,
        store=store,
        limits=dict(map(parse_limit, max_concurrent)),
        grace=grace,
        allow_minority=allow_minority,
        page_address=None if page is None else parse_page_address(page),
        directory=Path.cwd(),
    )
    settings.check()

    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)  # for `print` in a service or a container
    if not faulthandler.is_enabled():  # Without it, a crash in C code leaves nothing in the log.
        with suppress(AttributeError, RuntimeError, ValueError):  # stderr has no descriptor
            faulthandler.enable()
    sys.path.insert(0, str(settings.directory))

    with limiting_exit_after_error():
        program = _load_program(modules, lifespan, verbose)

    if loop == "asyncio":
        _run_on_asyncio(program, settings)
    else:
        trio.run(run_worker, program, settings)


def _load_program(targets: Sequence[str], lifespan_target: str | None, verbose: int) -> UserProgram:
    """Import the user's code."""
    protect_loggers()
    default_handlers = stop_handlers()
    if read_variable(django.SETTINGS_VARIABLE) is not None:
        with reporting_user_errors(f"cannot set Django up, as {django.SETTINGS_VARIABLE} requests"):
            django.set_up()

    functions = load_functions(targets, may_be_empty=(lifespan_target or "").partition(":")[0])
    states = load_states(targets, functions)
    lifespan = None if lifespan_target is None else Lifespan.load(lifespan_target)

    library = green_thread_library()
    if library is not None:
        raise ConfigurationError(
            f"barnacle serve does not support {library}, which has patched the standard library: "
            "do not patch it in a worker, whose plain functions run in real threads"
        )

    if lifespan is None:
        complete_logging(verbose)
    else:
        unmute_libraries()
    warn_about_new_handlers(default_handlers)
    return UserProgram(functions, states, lifespan, verbose, stop_handlers())


def _run_on_asyncio(program: UserProgram, settings: WorkerSettings) -> None:
    import asyncio

    from barnacle_trio import aio
    from barnacle_trio.aio._guest import open_guest

    def discard_wakeups() -> None:
        with suppress(BlockingIOError):  # A nested event loop may have read them.
            reader.recv(4096)

    async def main() -> None:
        with suppress(NotImplementedError):  # Windows' loop has a wake-up descriptor of its own.
            asyncio.get_running_loop().add_reader(reader, discard_wakeups)
        async with open_guest() as guest:
            await aio.run(run_worker, program, settings, guest)

    # Without this descriptor, a signal's handler may not run until something else wakes the loop.
    reader, writer = socket.socketpair()
    with reader, writer:
        reader.setblocking(False)
        writer.setblocking(False)
        after_fork_in_child(lambda: signal.set_wakeup_fd(-1))
        signal.set_wakeup_fd(writer.fileno(), warn_on_full_buffer=False)
        try:
            asyncio.run(main())
        finally:
            signal.set_wakeup_fd(-1)
