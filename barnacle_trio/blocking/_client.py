"""`Client`, the public interface of this package."""

from __future__ import annotations

import math
import weakref
from collections.abc import AsyncIterable, Awaitable, Callable, Coroutine, Iterable, Iterator
from contextlib import AbstractContextManager
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self, overload

import trio

from barnacle_trio._base.blocks import SyncBlock
from barnacle_trio._base.errors import PeerUnreachable
from barnacle_trio._base.formatting import safe_repr
from barnacle_trio._base.names import NodeName
from barnacle_trio._base.validation import check_timeout
from barnacle_trio._beam.processes.signals import AnyDest, GlobalName
from barnacle_trio._calls.remote.call import Call
from barnacle_trio._calls.remote.everywhere import CallToAll
from barnacle_trio._calls.remote.function import RemoteFunction, definition_of
from barnacle_trio._client.node import ClientSettings
from barnacle_trio._core.strategy import AnyStrategy
from barnacle_trio._node.open import MAX_MESSAGE
from ._call import BlockingJob
from ._feeder import open_many
from ._loop import LoopPerProcess
from ._operation import Loop, run_blocking
from ._session import Session, open_session
from ._stream import open_stream

if TYPE_CHECKING:
    from barnacle_trio import Atom, Job, Node, TlsOptions
    from barnacle_trio._pubsub.topic import Topic
    from barnacle_trio.epmd import PortMapper


class Client:
    """Calls the nodes of a cluster from synchronous code. Create one, and share it between threads.

    The client is a hidden node with a dynamic name and a barnacle, in a background thread. It does
    not listen, and starts no port mapper. It starts at its first call, and again in each forked
    child. It ends with its ``with`` block, with `close`, when it is garbage-collected, or at exit.
    A pickle of it has only its arguments, including the cookie, and makes its own connections.

    Ctrl-C cancels the call that is waiting, and the client stays usable. Calls run with the
    caller's context variables, so they continue its OpenTelemetry trace. The caller's thread
    converts arguments, results and exceptions.

    The environment is read at the first call. The erl flags apply as in `open_node`.

    Args:
      strategy: discovers the nodes. If None, it comes from ``BARNACLE_STRATEGY``.
      cookie: as for `open_node`.
      host: the part after the ``@`` in the client's name. If None, it is the host in
        ``BARNACLE_NAME`` or in the erl flags, or else ``127.0.0.1``. No node dials this host. But
        `local_epmd` looks for nodes there, a TLS certificate must be valid for it, and DNS
        strategies prefer its address family.
      tls: as for `open_node`.
      epmd: as for `open_node`, for example ``FixedPort(9100)``.
      connect_timeout: how many seconds a call waits while no node is connected, at the first use
        and whenever all nodes are lost.
      max_message: as for `open_node`.

    Raises:
      ConfigurationError: an argument is invalid. Errors in the environment, the cookie and the
        certificates are raised by the calls instead, which also refuse gevent and eventlet.
    """

    def __init__(
        self,
        strategy: AnyStrategy | None = None,
        *,
        cookie: str | bytes | None = None,
        host: str | None = None,
        tls: TlsOptions | None = None,
        epmd: PortMapper | None = None,
        connect_timeout: float = 10.0,
        max_message: int = MAX_MESSAGE,
    ) -> None:
        settings = ClientSettings(
            strategy=strategy,
            cookie=cookie,
            host=host,
            tls=tls,
            epmd=epmd,
            connect_timeout=connect_timeout,
            max_message=max_message,
        )
        self._own_loops(LoopPerProcess(partial(open_session, settings)))

    def _own_loops(self, loops: LoopPerProcess) -> None:
        self._loops = loops
        # At exit, the program's own handlers may still make calls, so `_loop` stops the loop later.
        weakref.finalize(self, loops.stop).atexit = False

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_loops": self._loops.unstarted_copy()}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        self._own_loops(self._loops)

    @overload
    def run[**P, T](
        self,
        function: RemoteFunction[P, Coroutine[Any, Any, T]],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> T: ...
    @overload
    def run[**P, T](
        self, function: RemoteFunction[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T: ...
    def run(self, function: RemoteFunction[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call a remote function on a node that serves it, and return its result, like `Node.run`.

        Raises:
          ClusterUnreachable: no node was connected for ``connect_timeout`` seconds, or when the
            function's own ``timeout`` expired.
          Exception: whatever `Node.run` raises.
        """
        loop = self._loops.get()
        with Call(loop.get_caller(), "run", function, args, kwargs) as call:
            has_worker = partial(call.caller.has_worker, function)
            return call.result(BlockingJob(loop, call.create_job(), has_worker).wait())

    @overload
    def run_all[**P, T](
        self,
        function: RemoteFunction[P, Coroutine[Any, Any, T]],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> dict[NodeName, T]: ...
    @overload
    def run_all[**P, T](
        self, function: RemoteFunction[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> dict[NodeName, T]: ...
    def run_all(
        self, function: RemoteFunction[..., Any], /, *args: Any, **kwargs: Any
    ) -> dict[NodeName, Any]:
        """Call a remote function on every worker, and return the results, like `Node.run_all`.

        Raises:
          ClusterUnreachable: as for `run`.
          Exception: whatever `Node.run_all` raises.
        """
        loop = self._loop()
        with loop.run_as_caller(CallToAll, loop.get_caller(), function, args, kwargs) as call:

            async def wait(session: Session) -> None:
                with session.reachability.required(partial(session.caller.has_worker, function)):
                    await call.wait(join=session.reachability.join)

            run_blocking(loop, wait)
            return call.result()

    @overload
    def run_many[Argument, T](
        self, function: Callable[[Argument], Coroutine[Any, Any, T]], arguments: Iterable[Argument]
    ) -> AbstractContextManager[Iterator[Job[T]]]: ...
    @overload
    def run_many[Argument, T](
        self, function: Callable[[Argument], T], arguments: Iterable[Argument]
    ) -> AbstractContextManager[Iterator[Job[T]]]: ...
    def run_many(
        self, function: Callable[[Any], Any], arguments: Iterable[Any]
    ) -> AbstractContextManager[Iterator[Job[Any]]]:
        """Call a remote function once for each argument, like `Node.run_many`.

        ::

            with cluster.run_many(discount, orders) as done:
                for job in done:
                    save(job.argument, job.result)

        ``arguments`` is read by the thread that iterates over ``done``, while it waits for a
        result. So the iterable may block, or be bound to that thread. At first, twice as many
        arguments are read ahead as it takes to fill all slots and batches of the workers. Each
        result that you read raises that number by one, up to 1,000.

        Leaving the block cancels the unfinished calls. Iterating can raise `ClusterUnreachable`.
        """
        return SyncBlock(open_many(self._loop, function, arguments))

    def stream[**P, T](
        self,
        function: RemoteFunction[
            P, AsyncIterable[T] | Iterable[T] | Coroutine[Any, Any, AsyncIterable[T]]
        ],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> AbstractContextManager[Iterator[T]]:
        """Start a remote generator, and iterate over its items, like `Node.stream`.

        ::

            with cluster.stream(tokens, "Hello") as items:
                for token in items:
                    print(token, end="")

        Leaving the block closes the remote generator. The errors are those of `run`, except that
        an item which exceeds this client's limits raises `RemoteError`.
        """
        return SyncBlock(open_stream(self._loop, function, args, kwargs))

    def workers(self, function: RemoteFunction[..., Any]) -> list[NodeName]:
        """Return the sorted names of the nodes that serve a function, like `Node.workers`.

        The first call waits up to 2 s for the client to connect to all nodes that it discovers.

        Raises:
          ClusterUnreachable: no node was connected for ``connect_timeout`` seconds.
          Exception: whatever `Node.workers` raises.
        """
        definition_of(function, "workers")

        async def find(session: Session) -> list[NodeName]:
            await session.reachability.wait_for_first_round()
            return await session.node.workers(function)

        return run_blocking(self._loop(), find)

    @overload
    def broadcast[T](
        self, pubsub: str, topic: Topic[T], message: T, *, timeout: float = math.inf
    ) -> None: ...
    @overload
    def broadcast(
        self, pubsub: str, topic: str, message: Any, *, timeout: float = math.inf
    ) -> None: ...
    def broadcast(
        self, pubsub: str, topic: Topic[Any] | str, message: Any, *, timeout: float = math.inf
    ) -> None:
        """Send a message to the subscribers of a topic on all nodes, like `PubSub.broadcast`.

        ::

            cluster.broadcast("Cache", INVALIDATIONS, "user:7")

        The first call waits up to 2 s for the client to connect to all nodes that it discovers.
        Each call waits up to 0.25 s for the nodes to confirm the message, so the program may exit
        right afterwards. The subscribers of a node that the client cannot reach get a
        `MissedMessages` when it reconnects. So do those that a timeout or Ctrl-C has left out.

        Args:
          pubsub: the name that the subscribers have passed to `open_pubsub`, or that of a
            `Phoenix.PubSub`.
          topic: a `Topic`, or a plain name.
          message: a value of the topic's type. With a plain name, a term.
          timeout: seconds for the whole call.

        Raises:
          ClusterUnreachable: no node was connected for ``connect_timeout`` seconds. Nothing was
            sent.
          TimeoutError: the call took more than ``timeout`` seconds. Some subscribers may have the
            message.
          Exception: whatever `PubSub.broadcast` raises.
        """
        # A client that only makes calls does not load these.
        from barnacle_trio._pubsub import publish_only
        from barnacle_trio._pubsub.protocol import check_pubsub_name
        from barnacle_trio._pubsub.topic import name_of, term_for

        pubsub = check_pubsub_name("pubsub", pubsub)
        name = name_of(topic)
        term = term_for(topic, message, self._loop().get_caller().limits)

        async def send(session: Session) -> None:
            await session.reachability.wait_for_first_round()
            await publish_only.broadcast(session.node, pubsub, name, term)

        self._run_with_timeout(send, timeout, lambda: f"a node of the pubsub {safe_repr(pubsub)}")

    def rpc(
        self,
        node_name: str,
        module: str | Atom,
        function: str | Atom,
        *args: Any,
        timeout: float = math.inf,
    ) -> Any:
        """Call a function on a node, like `Node.rpc`. The strategy need not list the node.

        Raises:
          TimeoutError: there was no result within ``timeout`` seconds. The call was cancelled.
          Exception: whatever `Node.rpc` raises.
        """
        return self._run_with_timeout(
            lambda session: session.node.rpc(node_name, module, function, *args),
            timeout,
            lambda: f"{module}:{function} at {node_name}",
        )

    def call(self, dest: AnyDest, request: Any, *, timeout: float = math.inf) -> Any:
        """Call a gen_server and return its reply, like `Node.call`.

        Raises:
          TimeoutError: there was no reply within ``timeout`` seconds. A later reply is dropped.
          ClusterUnreachable: ``dest`` is a `GlobalName`, and no node was connected for
            ``connect_timeout`` seconds.
          Exception: whatever `Node.call` raises.
        """
        return self._run_with_timeout(
            lambda session: _call(session, dest, request), timeout, lambda: safe_repr(dest)
        )

    def close(self) -> None:
        """Cancel the calls of all threads, disconnect, and wait for the background thread to end.

        These calls, and all later ones, raise `trio.ClosedResourceError`. Broadcasts that are still
        on their way get up to 10 s. It is safe to call this more than once. Closing the client in a
        forked child does not affect the parent.

        Raises:
          PeerUnreachable: the last broadcasts may be lost. The client is closed.
        """
        self._loops.stop()
        self._loops.join()
        self._loops.raise_if_undelivered()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        exc_value: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        try:
            self.close()
        except PeerUnreachable:
            if exc_value is None:  # The block's own exception matters more.
                raise

    def __repr__(self) -> str:
        return f"<Client, {'closed' if self._loops.is_closed else 'open'}>"

    def _loop(self) -> Loop:
        return self._loops.get()

    # `barnacle_trio.metrics` uses the next two methods; see its `NodeOwner`.

    def _running_node(self) -> Node | None:
        session = self._loops.session()
        return None if session is None else session.node

    def _call_with_node(self, function: Callable[[Node], None]) -> None:
        async def call(session: Session) -> None:
            await trio.lowlevel.checkpoint()
            function(session.node)

        run_blocking(self._loop(), call)

    def _run_with_timeout[T](
        self,
        function: Callable[[Session], Awaitable[T]],
        timeout: float,
        describe_callee: Callable[[], str],
    ) -> T:
        check_timeout("timeout", timeout)

        async def run(session: Session) -> T:
            with trio.move_on_after(timeout):
                return await function(session)
            raise TimeoutError(f"{describe_callee()} did not answer within {timeout:g} s")

        return run_blocking(self._loop(), run)


async def _call(session: Session, dest: AnyDest, request: Any) -> Any:
    if isinstance(dest, GlobalName):
        await session.reachability.wait_for_connection()
        try:
            return await session.node.call(dest, request)
        except PeerUnreachable:
            # The request was not sent. A node that stores names may still be connecting.
            await session.reachability.refresh()
    return await session.node.call(dest, request)
