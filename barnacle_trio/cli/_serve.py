"""The command ``serve``, which runs the remote functions of a user's modules."""

from __future__ import annotations

import io
import logging
import os
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Annotated, Literal

import trio
from cyclopts import Parameter

from barnacle_trio import ConfigurationError, Node, Strategy, epmd, local_epmd, open_barnacle
from barnacle_trio._formatting import shorten
from barnacle_trio._node.node import runtime_of, serving_of
from barnacle_trio._remote.function import with_max_concurrent
from barnacle_trio._remote.handler import Adapter, Handler
from barnacle_trio._util.anonymous_names import reserve_basename
from barnacle_trio._util.background import open_background
from barnacle_trio._util.environment import read_variable
from barnacle_trio._util.sockets import is_literal, is_loopback
from barnacle_trio._util.validation import check_seconds
from barnacle_trio.strategies._spec import parse_words, strategy_words
from . import _console as console
from . import _django as django
from ._modules import Function, check_target, load_functions, reporting_user_errors
from ._options import NodeFlags, RepeatedOption, Verbose, parse_listen
from ._shutdown import Shutdown

TOKEN_VARIABLE = "BARNACLE_PAGE_TOKEN"  # noqa: S105 - a variable name, not a token
OUTPUT_TIMEOUT = 0.5  # seconds for which a stalled reader of standard output delays the worker

SERVE_HELP = """A module's functions are those that it decorates with `@remote`, and those that have
an implementation from `implement()`. It does not serve the others that it imports.

Examples:

```
barnacle serve shop
barnacle serve shop.orders shop.mail:send --max-concurrent send=20 --loop asyncio
barnacle serve models --name models@10.0.0.7 --strategy dns:my-app.internal --page 0.0.0.0:4370
```

With DJANGO_SETTINGS_MODULE, Django is set up first, and stale database connections are closed
around each call of a plain function.

SIGTERM or Ctrl-C lets the running calls finish, and exits with code 0. If a function does not stop,
the exit code is 1, at most 5 seconds after the grace period. A second signal exits immediately."""


def serve(
    module: str,
    /,
    *more_modules: str,
    node: NodeFlags = NodeFlags(),
    strategy: RepeatedOption = (),
    loop: Literal["trio", "asyncio"] = "trio",
    max_concurrent: RepeatedOption = (),
    grace: float = 10.0,
    page: Annotated[str | None, Parameter(show_default=False)] = None,
    verbose: Verbose = 0,
) -> None:
    """Run a worker that serves the remote functions of Python modules.

    Without a name, the worker takes a unique one on 127.0.0.1.

    Args:
      module: MODULE, imported from the current directory, or MODULE:FUNCTION for one function.
      more_modules: more of the same.
      strategy: how to discover nodes; see "barnacle help run". Can be repeated. Defaults to
        BARNACLE_STRATEGY, or else to local-epmd.
      loop: the event loop that async functions are written for.
      max_concurrent: FUNCTION=N, how many calls of a function run at a time. Can be repeated.
      grace: seconds that running calls have to finish after SIGTERM or Ctrl-C.
      page: HOST:PORT for the live page, /metrics and /ready. An address other than loopback
        requires a token in BARNACLE_PAGE_TOKEN.
    """
    # Importing may load a model for minutes, so the arguments are checked first.
    targets = [module, *more_modules]
    for target in targets:
        check_target(target)
    check_seconds("--grace", grace, allow_zero=True, finite=True)
    limits = dict(map(_parse_limit, max_concurrent))
    page_options = None if page is None else PageOptions.parse(page)
    discovery = _choose_strategy(strategy, node)
    node.check()

    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)  # for `print` in a service or a container
    sys.path.insert(0, str(Path.cwd()))

    adapters: list[Adapter] = []
    if read_variable(django.SETTINGS_VARIABLE) is not None:
        with reporting_user_errors(f"set Django up, as {django.SETTINGS_VARIABLE} requests"):
            django.set_up()
        adapters.append(django.with_fresh_connections)

    functions = _apply_limits(load_functions(targets), limits)
    _configure_logging(verbose, expects_peers=bool(strategy_words(strategy)))

    worker = ModuleWorker(functions, node, discovery, grace, page_options)
    if loop == "asyncio":
        _run_on_asyncio(worker, adapters)
    else:
        trio.run(worker.run, adapters)


@dataclass(frozen=True, repr=False)
class PageOptions:
    """Where a worker serves its page."""

    host: str
    port: int
    token: str | None

    @staticmethod
    def parse(address: str) -> PageOptions:
        """Check ``--page`` and the token, or raise `ConfigurationError`."""
        from barnacle_trio.page._auth import MIN_TOKEN_LENGTH, check_extra, check_token

        check_extra("--page")
        host, port = parse_listen(address)
        host = "127.0.0.1" if host == "localhost" else host
        if not is_literal(host):
            raise ConfigurationError(
                f"--page expects an IP address to listen on, such as 0.0.0.0, got {shorten(host)}"
            )

        token = read_variable(TOKEN_VARIABLE)
        if token is None and not is_loopback(host):
            raise ConfigurationError(
                f"other machines could read the page at {host}: set {TOKEN_VARIABLE} to a secret "
                f"of at least {MIN_TOKEN_LENGTH} characters, or use --page 127.0.0.1:{port}"
            )
        try:
            check_token(token, host)
        except ConfigurationError as error:
            raise ConfigurationError(f"{TOKEN_VARIABLE}: {error}") from None
        return PageOptions(host, port, token)

    async def start(self, nursery: trio.Nursery, node: Node, is_ready: Callable[[], bool]) -> str:
        """Serve the page in a nursery, and return its URL."""
        from barnacle_trio.page._server import page_of

        site = page_of(node)
        site.is_ready = is_ready
        port = await nursery.start(
            partial(site.serve, host=self.host, port=self.port, token=self.token)
        )
        return f"http://[{self.host}]:{port}" if ":" in self.host else f"http://{self.host}:{port}"


@dataclass
class ModuleWorker:
    """A node that serves functions until it gets a signal, and then drains."""

    functions: Sequence[Function]
    flags: NodeFlags
    strategy: Strategy
    grace: float
    page: PageOptions | None
    _is_serving: bool = False

    async def run(
        self, adapters: Sequence[Adapter], on_open: Callable[[Node], object] = lambda _node: None
    ) -> None:
        """Run the worker. The ``adapters`` are applied to each function's handler, in order."""
        shutdown = Shutdown(self.grace)

        async def abort_start() -> None:
            # A node may wait for minutes until its predecessor has released the name.
            await shutdown.requested.wait()
            if not self._is_serving:
                nursery.cancel_scope.cancel("stopped while starting")

        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(abort_start)
                default_name = f"{reserve_basename('worker')}@127.0.0.1"
                async with await self.flags.open(default_name) as node:
                    on_open(node)
                    shutdown.running = runtime_of(node).executors.running
                    await self._serve(node, partial(_adapt, adapters), shutdown)
        finally:
            shutdown.request()

    async def _serve(self, node: Node, adapt: Adapter, shutdown: Shutdown) -> None:
        def is_ready() -> bool:
            return self._is_serving and not shutdown.requested.is_set()

        async def serve_functions(  # noqa: ASYNC128 - task_status is forwarded
            *, task_status: trio.TaskStatus[None]
        ) -> None:
            server = runtime_of(node).function_server
            with serving_of(node).as_current():
                await server.serve(self.functions, adapt, task_status=task_status)
            shutdown.request()  # The program may have drained the node itself.

        async with (
            open_barnacle(self.strategy, node) as barnacle,
            open_background("the worker") as nursery,
        ):
            url = None if self.page is None else await self.page.start(nursery, node, is_ready)
            await nursery.start(serve_functions)
            self._is_serving = True

            try:
                names = ", ".join(function.name for function in self.functions)
                await _announce(f"{node.name} serves {names} (pid {os.getpid()})")
                if url is not None:
                    await _announce(f"the page is at {url}")
                await shutdown.requested.wait()
            finally:
                shutdown.request()  # After a crash, too, a stuck function must not keep us here.

            nursery.start_soon(_announce, f"leaving: running calls have {self.grace:g} s to finish")
            await barnacle.drain(self.grace)
            await _announce("left")


def _adapt(adapters: Iterable[Adapter], handler: Handler) -> Handler:
    for adapter in adapters:
        handler = adapter(handler)
    return handler


def _run_on_asyncio(worker: ModuleWorker, adapters: Sequence[Adapter]) -> None:
    import asyncio

    from barnacle_trio import aio
    from barnacle_trio.aio._guest import open_guest
    from barnacle_trio.aio._objects import wrap
    from barnacle_trio.aio._remote import handled_on_asyncio

    async def main() -> None:
        async with open_guest() as guest:
            # Wrapping the node creates the proxy that `current_node` returns in asyncio tasks.
            await aio.run(
                worker.run,
                [*adapters, partial(handled_on_asyncio, guest.loop)],
                on_open=partial(wrap, guest=guest),
            )

    asyncio.run(main())


async def _announce(text: str) -> None:
    """Print a line if possible. Ctrl-C also ends the reader in ``barnacle serve | tee log``."""
    now = console.format_time(datetime.now(UTC).astimezone())
    with suppress(OSError), trio.move_on_after(OUTPUT_TIMEOUT):
        await console.write(f"{now}  {text}")


def _choose_strategy(words: Sequence[str], flags: NodeFlags) -> Strategy:
    if strategy_words(words):
        return parse_words(words)
    # With a fixed port there is no port mapper to ask, so the worker waits for its callers to dial.
    return local_epmd() if flags.fixed_port is None else epmd([])


def _parse_limit(text: str) -> tuple[str, int]:
    name, _, count = text.rpartition("=")
    with suppress(ValueError):
        if name and int(count) > 0:
            return name, int(count)
    raise ConfigurationError(f"--max-concurrent expects FUNCTION=N with N > 0, got {shorten(text)}")


def _apply_limits(functions: Iterable[Function], limits: dict[str, int]) -> list[Function]:
    by_name = {function.name: function for function in functions}
    for name, limit in limits.items():
        if name not in by_name:
            raise ConfigurationError(
                f"--max-concurrent names {shorten(name)}, which is not served "
                f"(served: {', '.join(by_name)})"
            )
        by_name[name] = with_max_concurrent(by_name[name], limit)
    return list(by_name.values())


def _configure_logging(verbosity: int, *, expects_peers: bool) -> None:
    """Log to standard error, with tracebacks, unless the user's module has set up logging."""
    logging.basicConfig(format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    # A single worker is normal, because hidden callers do not count as peers.
    if not expects_peers:
        logging.getLogger("barnacle_trio.barnacle").addFilter(
            lambda record: getattr(record, "barnacle.event", None) != "alone"
        )
    if verbosity:
        logging.getLogger("barnacle_trio").setLevel(
            logging.DEBUG if verbosity > 1 else logging.INFO
        )
