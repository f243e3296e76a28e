"""Port mapper helpers for tests: OTP's epmd, fakes, registered nodes and raw requests."""

import socket
import struct
import sys
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from types import SimpleNamespace

import psutil
import trio

from barnacle_trio import NodeName, PeerUnreachable
from barnacle_trio.epmd import _client, names, open_registration, serve_epmd
from tests.support.cli_lab import run_python
from tests.support.erlang import require_epmd
from tests.support.handshakes import framed
from tests.support.process import WAIT_TIMEOUT, run_program, until


@asynccontextmanager
async def real_epmd(port, *arguments):
    """Run OTP's epmd during the block, and yield its process."""
    async with run_program(require_epmd(), "-port", port, *arguments) as program:
        await (await connect(port)).aclose()
        yield program.process


@asynccontextmanager
async def own_epmd(*addresses):
    """Run our port mapper on the default port during the block, on loopback and ``addresses``."""
    async with trio.open_nursery() as nursery:
        await nursery.start(partial(serve_epmd, addresses=addresses))
        yield
        nursery.cancel_scope.cancel("the block ends")


async def stand_in(nursery, answer, port=0, host="127.0.0.1"):
    """Start a fake server that calls ``answer(stream, request)`` per client. Return its port."""

    async def handle(stream):
        request = await stream.receive_some()
        with suppress(trio.BrokenResourceError):  # the client has disconnected
            await answer(stream, request)

    listeners = await nursery.start(partial(trio.serve_tcp, handle, port, host=host))
    return listeners[0].socket.getsockname()[1]


def says(*parts):
    """Return a `stand_in` handler that sends ``parts``."""

    async def answer(stream, _request):
        for part in parts:
            await stream.send_all(part)

    return answer


async def mute(_stream, _request):
    """Never respond."""
    await trio.sleep_forever()


class Hosts(trio.abc.HostnameResolver):
    """A fake resolver with a fixed table of host names."""

    def __init__(self, known):
        self._known = known

    async def getaddrinfo(self, host, port, *_more):
        await trio.lowlevel.checkpoint()
        if (name := host.decode()) not in self._known:
            raise socket.gaierror(socket.EAI_NONAME, "no such host")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (self._known[name], port))]

    async def getnameinfo(self, sockaddr, flags):
        raise NotImplementedError


def listening(pid):
    """Return the address and port of each TCP socket on which a process listens."""
    connections = psutil.Process(pid).net_connections("tcp")
    return {tuple(found.laddr) for found in connections if found.status == psutil.CONN_LISTEN}


def processes_listening_at(port):
    """Return the pids of the processes that listen on a port."""
    if sys.platform != "darwin":  # There, only root may list all sockets in one call.
        return {
            found.pid
            for found in psutil.net_connections("tcp")
            if found.pid and found.status == psutil.CONN_LISTEN and found.laddr.port == port
        }

    pids = set()
    for pid in psutil.pids():
        with suppress(psutil.NoSuchProcess, psutil.AccessDenied):
            if any(number == port for _address, number in listening(pid)):
                pids.add(pid)
    return pids


def serving(mapper, name, port=1111, addresses=("127.0.0.1",)):
    """Return a function for ``nursery.start`` that keeps a node name registered."""
    return partial(
        mapper.serve_registration, NodeName(name), port=port, hidden=False, addresses=addresses
    )


@asynccontextmanager
async def open_member(mapper, name, port=1111, addresses=("127.0.0.1",)):
    """Register a node name during the block. Yield its creation and a scope that unregisters it."""
    scope = trio.CancelScope()  # Cancelling the nursery would skip the rest of the caller's block.

    async def serve(task_status):
        with scope:
            await serving(mapper, name, port, addresses)(task_status=task_status)

    async with trio.open_nursery() as nursery:
        creation = await nursery.start(serve)
        yield SimpleNamespace(creation=creation, scope=scope)
        nursery.cancel_scope.cancel()


_NODE = """
import signal, sys, trio
from barnacle_trio.epmd import Epmd, _embedded, _server
from tests.support.epmd_lab import WAIT_TIMEOUT, open_member

# A handover must not time out on a busy machine.
_embedded.HANDOVER_TIMEOUT = _server._HANDOVER_GRACE_SECONDS = WAIT_TIMEOUT

async def main(name, port, mapper_port):
    async with open_member(Epmd(port=mapper_port), name, port):
        print("up", flush=True)
        await trio.sleep_forever()

signal.signal(signal.SIGINT, signal.default_int_handler)
trio.run(main, sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
"""


@asynccontextmanager
async def open_python_node(name, port, epmd_port):
    """Run `open_member` in a subprocess."""
    async with run_python("-c", _NODE, name, port, epmd_port) as program:
        await program.line("up")
        yield program


@asynccontextmanager
async def registered(*basenames):
    """Register names on ports from 4000, without nodes. On exit, wait until they are unlisted."""
    async with AsyncExitStack() as stack:
        for port, basename in enumerate(basenames, 4000):
            await stack.enter_async_context(open_registration(basename, port))
        yield
    while set(basenames) & (await names()).keys():
        await trio.lowlevel.checkpoint()


async def names_after_handover(port):
    """Like `names`, with a timeout that leaves a new port mapper process time to start."""
    return (await _client.fetch_names("127.0.0.1", port, timeout=WAIT_TIMEOUT)).names


async def names_become(port, expected, timeout=WAIT_TIMEOUT):
    """Wait until the port mapper lists exactly ``expected``, or has stopped if that is None."""

    async def matches():
        try:
            return await names(port=port) == expected
        except PeerUnreachable:
            return expected is None

    await until(matches, timeout)


@asynccontextmanager
async def never_missing(port, *expected):
    """Query continuously during the block, and assert that every response lists these names."""
    queries = 0

    async def watch():
        nonlocal queries
        while True:
            assert set(expected) <= (await names_after_handover(port)).keys()
            queries += 1

    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch)
        yield
        target_count = queries + 3
        while queries < target_count:
            await trio.lowlevel.checkpoint()
        nursery.cancel_scope.cancel()


def alive(name, port=1234, *, highest=6, extra=b""):
    """Return the body of an ALIVE2 (registration) request."""
    head = struct.pack(">HBBHHH", port, 77, 0, highest, 5, len(name))
    return b"x" + head + name + struct.pack(">H", len(extra)) + extra


async def connect(port, host="127.0.0.1"):
    with trio.fail_after(WAIT_TIMEOUT):
        while True:
            try:
                return await trio.open_tcp_stream(host, port)
            except OSError:
                await trio.sleep(0.01)


async def read_all(stream):
    """Read until the connection is closed or reset."""
    answer = b""
    with trio.fail_after(WAIT_TIMEOUT), suppress(trio.BrokenResourceError):
        async for data in stream:
            answer += data
    return answer


async def ask(port, request, host="127.0.0.1"):
    async with await connect(port, host) as stream:
        await stream.send_all(request)
        return await read_all(stream)


async def register(port, body):
    """Send a registration. Return the connection that holds the name, and the response."""
    stream = await connect(port)
    await stream.send_all(framed(body))
    return stream, await stream.receive_some()


async def until_free(port, name):
    while await ask(port, framed(b"z" + name)) != b"w\x01":
        await trio.lowlevel.checkpoint()
