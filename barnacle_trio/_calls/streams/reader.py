"""Finds a stream server, and reads the items of a stream from it."""

import logging
import random
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from time import perf_counter
from typing import Any

import trio

from barnacle_trio._base.errors import (
    CLOSED_BY_US_HINT,
    ConnectError,
    ProcessDown,
    RemoteError,
    copy_exception,
)
from barnacle_trio._base.formatting import safe_repr, shorten
from barnacle_trio._base.home_thread import HomeThread
from barnacle_trio._base.logs import RateLimitedLogger
from barnacle_trio._base.names import NodeName
from barnacle_trio._beam.processes.groups import Groups
from barnacle_trio._beam.processes.inbox import Down
from barnacle_trio._beam.processes.links import NOCONNECTION
from barnacle_trio._beam.processes.mailbox import Mailbox
from barnacle_trio._beam.processes.signals import SYSTEM_LIMIT, Dest
from barnacle_trio._beam.protocol.control import GEN_CALL, GEN_CAST
from barnacle_trio._calls.unserved import describe_cordoned, describe_unserved
from barnacle_trio._execution.failure import Failure, remote_error
from barnacle_trio._execution.shared_tasks import TIME_SLICE
from barnacle_trio.etf import Atom, Limits, Pid, Reference
from .protocol import (
    CANCELLED,
    COUNT,
    CREDIT,
    DRAINING,
    FAILURE,
    GROUP_SCOPE,
    MAX_STREAMS,
    NEXT,
    OPEN,
    cordoned_stream_group,
    draining_group,
    stream_group,
)
from .window import MIN_WINDOW_BYTES, Window

logger = logging.getLogger("barnacle_trio.messages")

MAX_POLLED_SERVERS = 20  # Servers that are asked for their number of open streams.
POLL_TIMEOUT = 0.5  # Seconds to wait for their replies.
NO_SERVER_WARNING_DELAY = 5.0  # Seconds without a server after which that is logged.
_INTERRUPTIONS = (DRAINING, CANCELLED)  # Errors of the server, not of the generator.


class ReadLock:
    """Lets one task at a time wait for an item. Unlike `trio.Lock`, it yields only if it is taken.

    Each item of a slow stream would otherwise cost extra passes of the event loop.
    """

    def __init__(self) -> None:
        self._lock = trio.Lock()

    @trio.lowlevel.enable_ki_protection
    async def __aenter__(self) -> None:  # noqa: ASYNC910 - the read has the checkpoint
        try:
            self._lock.acquire_nowait()
        except trio.WouldBlock:
            await self._lock.acquire()

    @trio.lowlevel.enable_ki_protection
    async def __aexit__(self, *_exc_info: object) -> None:  # noqa: ASYNC910 - as in `trio.Lock`
        self._lock.release()


class StreamReader:
    """An async iterator over the items of a stream. `Node.stream` creates it.

    Pass ``ref`` if the stream is open already, and the mailbox monitors its server.
    ``runs_library`` says whether the node with a given name runs this library, and
    ``was_closed_by_us`` whether this node has closed the connection to it.
    """

    def __init__(
        self,
        mailbox: Mailbox,
        dest: Dest,
        limits: Limits,
        window: Window,
        *,
        runs_library: Callable[[str], bool],
        was_closed_by_us: Callable[[NodeName], bool],
        send: Callable[[Dest, Any], Awaitable[None]],
        send_nowait: Callable[[Dest, Any], None],
        ref: Reference | None = None,
    ) -> None:
        self.mailbox = mailbox
        # The function's exception with its traceback, if the server has sent that.
        self.failure: Failure | None = None
        self.has_output = False  # Whether the function has yielded, returned or raised.
        self.is_remote_function = False  # Whether the items come from a ``@remote`` function.

        self._dest = dest
        self._limits = limits
        self._window = window
        self._runs_library = runs_library
        self._was_closed_by_us = was_closed_by_us
        self._send = send
        self._send_nowait = send_nowait
        self._ref = mailbox.monitor(dest) if ref is None else ref
        self._next_request = self._gen_server_call((NEXT, self._ref))
        self._items: deque[Any] = deque()
        self._has_requested = ref is not None  # Whether a call to the server is pending.
        self._has_offered_credit = False
        self._unsent_credit = 0
        self._is_finished = False
        self._time_slice_deadline = 0.0
        self._receive_lock = ReadLock()
        self._thread = HomeThread()

        # Credit bounds what waits in the mailbox, except that one item can be of any allowed size.
        self._inbox = mailbox._inbox
        self._inbox.spare_bytes = limits.max_bytes
        self._inbox.on_reject = self._on_reject

    async def open(self, send: Callable[..., Awaitable[None]], argument: Any) -> None:
        """Ask the server to start the stream. Closing the reader's mailbox stops the stream."""
        options = flow_options(self._limits)
        await send(self._dest, self._gen_server_call((OPEN, self._ref, argument, *options)))
        self._has_requested = True

    def close(self) -> None:
        """Let other streams have this one's share of the buffers."""
        self._window.close()
        self._inbox.on_reject = None  # It refers to this reader.

    def interrupt(self, error: Exception) -> None:
        """End the stream with an error, after the messages that have arrived so far."""
        self._inbox.on_reject = None
        self._inbox.deliver_event(Down(self._ref, self._dest, error))

    def _on_reject(self, _inbox: object, _message: object) -> None:
        self.interrupt(ProcessDown(SYSTEM_LIMIT, "the mailbox of the stream's reader"))

    def __aiter__(self) -> StreamReader:
        return self

    async def __anext__(self) -> Any:
        self._thread.check()
        if self._is_finished or self.should_yield():
            await trio.lowlevel.checkpoint()
        else:
            await trio.lowlevel.checkpoint_if_cancelled()

        if self._items:
            return await self.take(self._send, self.mailbox.receive)
        async with self._receive_lock:
            return await self.take(self._send, self.mailbox.receive)

    @property
    def node(self) -> str:
        """The name of the server's node."""
        node = self._dest[1] if isinstance(self._dest, tuple) else self._dest.node
        return node.name if isinstance(node, Atom) else node

    @property
    def has_items(self) -> bool:
        """Whether an item has arrived that has not been taken yet."""
        return bool(self._items)

    def should_yield(self) -> bool:
        """Return whether the reader should let other tasks run before it takes the next item.

        That is the case once for each `TIME_SLICE` while items or messages are buffered.
        """
        if not self._items and not len(self.mailbox):
            return False

        now = perf_counter()
        if now < self._time_slice_deadline:
            return False

        self._time_slice_deadline = now + TIME_SLICE
        return True

    async def take(
        self, send: Callable[..., Awaitable[None]], receive: Callable[[], Awaitable[Any]]
    ) -> Any:
        """Return the next item of the stream.

        This awaits only ``send`` and ``receive``, so it also works in asyncio if those functions
        do. Only one task may wait here, because a message wakes only the task that receives it.
        """
        if self._unsent_credit or not self._has_requested:
            self._request_more()

        while not self._items:
            if self._is_finished:
                raise StopAsyncIteration
            must_wait = not len(self.mailbox)
            if must_wait:
                for request in self._due_requests():
                    await send(self._dest, request)
            self._handle(await receive(), has_waited=must_wait)
            self.has_output = True
        return self._items.popleft()

    def take_arrived(self) -> list[Any]:
        """Return the items that came in one message with the last one that was taken."""
        items = list(self._items)
        if items:
            self._items.clear()
            self._request_more()
        return items

    def _request_more(self) -> None:
        """Let more items travel while the buffered ones are used, if that needs no waiting."""
        with suppress(trio.WouldBlock, trio.ClosedResourceError):
            for request in self._due_requests():
                self._send_nowait(self._dest, request)

    def _due_requests(self) -> Iterator[Any]:
        """Yield the messages for the server. Each stays due unless the iteration continues."""
        if self._unsent_credit:
            yield GEN_CAST, (CREDIT, self._ref, self._unsent_credit)
            self._unsent_credit = 0
        if not self._has_requested:
            yield self._next_request
            self._has_requested = True

    def _handle(self, message: Any, *, has_waited: bool) -> None:
        match message:
            case ((Atom("size"), int(size)), list(items)):
                now = trio.current_time()
                self._unsent_credit += self._window.record_read(size, now, has_waited=has_waited)
                self._items.extend(items)
            case ((tag, details), list(items)):  # The reply to the pending call is still to come.
                if tag is FAILURE:
                    self.failure = Failure.from_term(details)
                self._items.extend(items)
            case (_ref, list(items)):
                self._items.extend(items)
                self._has_requested = False
                # A server in another language might crash on a cast that it does not know.
                if not self._has_offered_credit and self._runs_library(self.node):
                    self._has_offered_credit = True
                    self._unsent_credit = self._window.open(trio.current_time())
            case _:
                self.close()
                self._unsent_credit = 0
                self._has_requested = True
                self._is_finished = True
                raise self._final_exception(message)

    def _final_exception(self, message: Any) -> Exception:
        match message:
            case (_ref, Atom("done")):
                self.has_output = True
                return StopAsyncIteration()
            case (_ref, (Atom("error"), reason)) if reason in _INTERRUPTIONS and not self.failure:
                return self._server_down(reason)
            case (_ref, (Atom(kind), reason)):
                return remote_error(kind, reason, node=self.node, failure=self.failure)
            case Down(reason=Exception() as error):  # From `interrupt`.
                return copy_exception(error)
            case Down(reason=reason):
                return self._server_down(reason)
        return RemoteError("error", (Atom("bad_return_value"), message))

    def _server_down(self, reason: Any) -> ProcessDown:
        error = ProcessDown(reason, f"the process of the stream, {safe_repr(self._dest)},")
        if self.is_remote_function:  # Its caller has never seen the server's pid.
            error._subject = f"the worker at {self.node}"
        if reason is NOCONNECTION and self._was_closed_by_us(NodeName(self.node)):
            error._hint = CLOSED_BY_US_HINT
        return error

    def _gen_server_call(self, request: Any) -> Any:
        """Return a gen_server call whose reply goes to the mailbox."""
        return GEN_CALL, (self.mailbox.pid, self._ref), request


def flow_options(limits: Limits) -> tuple[int, int, int]:
    """Return the window and the limits with which a reader opens a stream."""
    return MIN_WINDOW_BYTES, limits.max_bytes, limits.max_elements


class StreamLocator:
    """Finds the least busy server of a stream in the cluster."""

    def __init__(
        self, groups: Groups, call: Callable[[Pid, Any], Awaitable[Any]], local: str
    ) -> None:
        self._local = local
        self._groups = groups
        self._call = call
        self._log = RateLimitedLogger(logger)

    async def find(self, name: str) -> Pid:
        """Wait for a server of the stream ``name``. Return the one with the fewest open streams."""
        servers = await self._wait_for_servers(name)
        loads = await self._poll(servers)
        return min(loads or servers, key=lambda server: (loads.get(server, 0), random.random()))

    async def _poll(self, servers: list[Pid]) -> dict[Pid, int]:
        """Return the number of open streams of each server, except those that are gone or draining.

        Servers that do not reply in time are included, as full, only if there are no others.
        """
        polled = random.sample(servers, min(len(servers), MAX_POLLED_SERVERS))
        silent = set(polled)
        counts: dict[Pid, int] = {}

        async def ask(server: Pid) -> None:
            with suppress(ProcessDown, ConnectError):
                count = await self._call(server, COUNT)
                if type(count) is int and count <= MAX_STREAMS:
                    counts[server] = count
            silent.discard(server)

        with trio.move_on_after(POLL_TIMEOUT):
            async with trio.open_nursery() as nursery:
                for server in polled:
                    nursery.start_soon(ask, server)

        return counts or dict.fromkeys(silent, MAX_STREAMS)

    async def _wait_for_servers(self, name: str) -> list[Pid]:
        changes = self._groups.scope(GROUP_SCOPE).changes(stream_group(name))

        async def wait() -> list[Pid]:
            servers: list[Pid] = []
            while not servers:
                servers = (await anext(changes)).members or self._last_resort(name)
            return servers

        with trio.move_on_after(NO_SERVER_WARNING_DELAY):
            return await wait()

        problem = describe_unserved(f"the stream {shorten(name)}", self._served_names())
        if self._groups.scope(GROUP_SCOPE).counts(cordoned_stream_group(name)):
            problem = describe_cordoned(f"the stream {shorten(name)}")
        self._log.warning("a reader is waiting, but %s", problem)
        return await wait()

    def _last_resort(self, name: str) -> list[Pid]:
        # The work that a draining or cordoned node is finishing may need that node's own streams.
        scope = self._groups.scope(GROUP_SCOPE)
        members = scope.members(draining_group(name)) + scope.members(cordoned_stream_group(name))
        return [pid for pid in members if pid.node.name == self._local]

    def _served_names(self) -> list[str]:
        names = []
        for group in self._groups.scope(GROUP_SCOPE).names():
            match group:
                case (Atom("stream"), Atom(name)):
                    names.append(shorten(name))
        return names
