"""Opens a TCP connection to a host whose addresses are already known."""

import math
import socket
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from functools import partial

import trio

from barnacle_trio._base.background import open_background
from barnacle_trio._base.platform.advice import add_description
from barnacle_trio._base.platform.sockets import CONNECT_RETRY_INTERVAL
from .sockets import close_on_fork, family_of, is_loopback

# Seconds between the connection attempts to several addresses of one host (RFC 8305).
ATTEMPT_DELAY = 0.25
# Seconds until an address that has refused is tried again, while another one may still answer.
REFUSAL_DELAY = 1.0
# Seconds until an unanswered attempt gets a second one beside it. The kernel repeats the SYN of an
# attempt after whole seconds, so the two take turns. That halves the wait for a host that has come
# back. It also keeps them from connecting together, which would give the peer an unused connection.
OVERLAP_DELAY = 0.5
# The number of addresses of one host whose first attempt is kept open until it is answered.
MAX_KEPT_ATTEMPTS = 4
# The limit for all other concurrent attempts to one host. Its other addresses have to wait.
MAX_CONCURRENT_ATTEMPTS = 16

type Connect = Callable[[], Awaitable[trio.SocketStream]]

# The waits before a further connection attempt, with their peers. `hurry_attempts` ends them.
_waits = trio.lowlevel.RunVar[dict[trio.CancelScope, str | None]]("barnacle_trio.connect_waits")
# The name of the peer for which the current task connects, to its port or to its port mapper.
dialled_peer: ContextVar[str | None] = ContextVar("barnacle_trio.dialled_peer", default=None)


def hurry_attempts(peers: Collection[str]) -> None:
    """Repeat the unanswered connection attempts for these peers now, because a network is back.

    Otherwise, each would wait for its next SYN. Established connections are not affected.
    """
    for scope, peer in _get_waits().items():
        if peer in peers:
            scope.cancel("the network is back")


@contextmanager
def until_next_attempt(seconds: float) -> Iterator[trio.CancelScope]:
    """Like `trio.move_on_after`, but `hurry_attempts` ends the block too."""
    waits = _get_waits()
    with trio.move_on_after(seconds) as scope:
        waits[scope] = dialled_peer.get()
        try:
            yield scope
        finally:
            del waits[scope]


def _get_waits() -> dict[trio.CancelScope, str | None]:
    try:
        return _waits.get()
    except LookupError:
        _waits.set({})
        return _waits.get()


async def race(*contenders: Connect) -> trio.SocketStream:
    """Run the functions concurrently until one of them returns a stream or raises an exception.

    The other functions are then cancelled, and any other streams are closed.
    """
    streams: list[trio.SocketStream] = []
    errors: list[Exception] = []
    has_ended = trio.Event()

    @trio.lowlevel.enable_ki_protection  # Ctrl-C belongs to the main task.
    async def run(connect: Connect) -> None:
        try:
            streams.append(await connect())
        except Exception as error:
            errors.append(error)
        has_ended.set()

    try:
        async with open_background("the connection attempts") as nursery:
            for connect in contenders:
                nursery.start_soon(run, connect)
            await has_ended.wait()
        if streams:
            return streams.pop(0)
        raise errors.pop(0)
    finally:
        for stream in streams:
            stream.socket.close()


async def connect_to_any(addresses: Sequence[str], port: int, *, retry: bool) -> trio.SocketStream:
    """Connect to whichever address answers first, or raise `OSError` once all have failed.

    With ``retry``, an unanswered attempt is repeated indefinitely, and a refused attempt is
    repeated as long as another address may still answer. Otherwise each address is tried once.
    In both cases, the caller must apply a timeout.
    """
    addresses = _other_family_second(addresses)
    has_many_addresses = len(addresses) > MAX_CONCURRENT_ATTEMPTS
    slots = trio.Semaphore(MAX_CONCURRENT_ATTEMPTS) if has_many_addresses else nullcontext()

    async def connect_to(address: str) -> trio.SocketStream:
        if not retry:
            async with slots:
                return await _open_stream(address, port)

        repeat = partial(_repeat_attempts, address, port, slots)
        # Loopback is never slow. It drops a SYN only if the listener is overloaded already.
        if is_loopback(address) or address not in addresses[:MAX_KEPT_ATTEMPTS]:
            return await repeat()
        return await race(partial(_keep_attempt, address, port), partial(repeat, OVERLAP_DELAY))

    if len(addresses) == 1:
        return await connect_to(addresses[0])
    return await _race_addresses(addresses, connect_to, retry=retry)


async def _race_addresses(
    addresses: Sequence[str],
    connect_to: Callable[[str], Awaitable[trio.SocketStream]],
    *,
    retry: bool,
) -> trio.SocketStream:
    """Start with each address `ATTEMPT_DELAY` after the previous one, or once that has failed."""
    errors: dict[str, OSError] = {}  # for the addresses that are not being tried at the moment
    started = [trio.Event() for _ in addresses]
    failed = [trio.Event() for _ in addresses]

    async def keep_trying(turn: int, address: str) -> trio.SocketStream:
        if turn > 0:
            await started[turn - 1].wait()
            with trio.move_on_after(ATTEMPT_DELAY):
                await failed[turn - 1].wait()
        started[turn].set()

        while True:
            try:
                return await connect_to(address)
            except OSError as error:
                errors[address] = error
            if len(errors) == len(addresses):
                raise _combine_errors(errors)

            failed[turn].set()
            await trio.sleep(REFUSAL_DELAY if retry else math.inf)
            del errors[address]

    return await race(*(partial(keep_trying, *entry) for entry in enumerate(addresses)))


async def _keep_attempt(address: str, port: int) -> trio.SocketStream:
    """Wait for the answer to one attempt, however long the round trip is."""
    while True:  # noqa: ASYNC913 - each attempt has checkpoints
        with suppress(TimeoutError):  # The kernel gives up after 20 s or more.
            return await _open_stream(address, port)


async def _repeat_attempts(
    address: str, port: int, slots: AbstractAsyncContextManager[None], delay: float = 0.0
) -> trio.SocketStream:
    """After ``delay`` seconds, start an attempt, and replace it whenever it stays unanswered."""
    was_hurried = False
    if delay:
        with until_next_attempt(delay) as scope:
            await trio.sleep_forever()
        was_hurried = trio.current_time() < scope.deadline

    while True:
        # Each barnacle of this process may hurry, and the attempt needs time for its round trip.
        timeout = trio.move_on_after if was_hurried else until_next_attempt
        async with slots:
            with timeout(CONNECT_RETRY_INTERVAL) as scope:
                return await _open_stream(address, port)
        was_hurried = trio.current_time() < scope.deadline


def _other_family_second(addresses: Sequence[str]) -> list[str]:
    """Reorder addresses so that a broken IPv6 or IPv4 delays a connection by only one attempt."""
    first, *rest = addresses
    others = [address for address in rest if family_of(address) != family_of(first)]
    return list(dict.fromkeys([first, *others[:1], *rest]))


def _combine_errors(errors: Mapping[str, OSError]) -> OSError:
    """Return the most informative error, with each other kind of error added to its message."""
    # A refusal proves that the host is reachable, so it says more than a missing IPv6 route.
    refusals = [error for error in errors.values() if isinstance(error, ConnectionRefusedError)]
    chosen = refusals[-1] if refusals else list(errors.values())[-1]

    # The other errors matter too, because the peer may listen only at one of their addresses.
    others = {
        error.errno: f"{address}: {error}"
        for address, error in errors.items()
        if error.errno != chosen.errno
    }
    if chosen.strerror is not None:
        chosen.strerror = "; ".join([chosen.strerror, *others.values()])
    return chosen


async def _open_stream(address: str, port: int) -> trio.SocketStream:
    sock = close_on_fork(trio.socket.socket(family_of(address), socket.SOCK_STREAM))
    try:
        await sock.connect((address, port))
    except BaseException as error:
        sock.close()
        add_description(error)
        raise
    return trio.SocketStream(sock)
