"""The command ``call``, which calls a remote function without knowing its declaration."""

from __future__ import annotations

import math
import sys
from collections.abc import Iterable, Iterator
from typing import Annotated, Any

import trio
from cyclopts import Parameter

from barnacle_trio import ConfigurationError, Node, NodeName, RemoteError, RemoteFunction, remote
from barnacle_trio._conversion.untyped import RawTerm
from barnacle_trio._errors import printable
from barnacle_trio._formatting import shorten
from barnacle_trio._node.node import runtime_of
from barnacle_trio._remote.function import definition_of
from barnacle_trio._util.validation import check_seconds
from . import _console as console
from ._cluster import open_cluster
from ._console import CommandError
from ._json import format_term, parse_value
from ._options import ConnectOptions, Verbose, parse_node_name

LOOKUP_TIMEOUT = 3.0  # seconds from the first connection until a node must serve the function
LOOKUP_INTERVAL = 0.02  # seconds

CALL_HELP = """An argument that is not valid JSON is a string. The result is printed as JSON, and
the items of a stream one per line. Ctrl-C cancels the call.

Examples:

```
barnacle call greet Ann
barnacle call discount '{"item": "fig", "price": 200}' percent=5
barnacle call greet '"42"' --node shop@10.0.3.7 --timeout 5
```

Exit codes: 0 the function returned, 1 it raised an exception or could not be called."""


async def call(
    function: str,
    /,
    *arguments: str,
    node: Annotated[str | None, Parameter(show_default=False)] = None,
    timeout: Annotated[float, Parameter(show_default=False)] = math.inf,  # noqa: ASYNC109 - an option
    connection: ConnectOptions = ConnectOptions(),
    verbose: Verbose = 0,
) -> None:
    """Call a remote function, and print its result as JSON.

    Args:
      function: the name of the function.
      arguments: ARG for a positional argument, or NAME=ARG for a keyword argument.
      node: call this node. By default, any node from BARNACLE_STRATEGY or local-epmd is called.
      timeout: seconds for the whole call, including the wait for a worker. Without it, the call
        fails after a few seconds if no node serves the function, but may run for any time.
    """
    console.configure_logging(verbose, long_running=False)
    check_seconds("--timeout", timeout)
    peer = None if node is None else parse_node_name(node)
    args, kwargs = parse_arguments(arguments)
    plain = remote(_any_call, name=function).options(node=peer)
    stream = remote(_any_stream, name=function).options(node=peer)

    deadline = trio.current_time() + timeout
    connect_timeout = timeout if timeout < math.inf else None
    async with open_cluster(peer, connection, connect_timeout=connect_timeout) as local:
        lookup_deadline = deadline if connect_timeout else trio.current_time() + LOOKUP_TIMEOUT
        served = await _find_served(local, [plain, stream], peer, lookup_deadline)
        try:
            with trio.move_on_at(deadline) as scope:
                if served is plain:
                    await console.write(format_term(await local.run(plain, *args, **kwargs)))
                else:
                    async with local.stream(stream, *args, **kwargs) as items:
                        async for item in items:
                            await console.write(format_term(item))
        except RemoteError as error:
            if verbose:
                print(*map(printable, error.traceback.splitlines()), sep="\n", file=sys.stderr)
            raise

    if scope.cancelled_caught:
        raise CommandError(f"{function}() did not finish within {timeout:g} s")


# These declarations describe no parameters, so the worker binds the arguments by its own.
def _any_call(*args: Any, **kwargs: Any) -> RawTerm:
    raise NotImplementedError


def _any_stream(*args: Any, **kwargs: Any) -> Iterator[RawTerm]:
    raise NotImplementedError


async def _find_served(
    node: Node, candidates: list[RemoteFunction[..., Any]], peer: NodeName | None, deadline: float
) -> RemoteFunction[..., Any]:
    """Wait until a node serves one of the functions, and return that function."""
    with trio.move_on_at(deadline):
        while True:
            for function in candidates:
                if await node.workers(function):
                    return function
            await trio.sleep(LOOKUP_INTERVAL)

    definition = definition_of(candidates[0], "call")
    problem = runtime_of(node).caller.directory.describe_missing(definition, peer)
    raise CommandError(f"cannot call {definition.name}(): {problem}")


def parse_arguments(words: Iterable[str]) -> tuple[list[Any], dict[str, Any]]:
    """Parse ``ARG`` and ``NAME=ARG`` into positional arguments and keyword arguments."""
    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    for word in words:
        name, equals, text = word.partition("=")
        if not (equals and name.isidentifier()):
            args.append(parse_value(word))
        elif name in kwargs:
            raise ConfigurationError(f"the argument {shorten(name)} is given twice")
        else:
            kwargs[name] = parse_value(text)
    return args, kwargs
