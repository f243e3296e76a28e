"""Function calls between in-memory nodes, and unusual spawn requests."""

import random
from collections import UserDict
from contextlib import ExitStack
from contextvars import ContextVar
from functools import partial

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from barnacle_trio import ConfigurationError, PeerUnreachable, ProcessDown, ProcessExit, RemoteError
from barnacle_trio._beam.processes.pending import PendingReply
from barnacle_trio._beam.protocol import control
from barnacle_trio.etf import Atom, EncodeError, ImproperList, Pid
from barnacle_trio.etf._speed import COMPILED
from barnacle_trio.testing import open_memory_nodes
from tests.support.memory_pairs import A, B

NOTSUP = (Atom("erpc"), Atom("notsup"))


async def assert_no_leftovers(*nodes):
    await wait_all_tasks_blocked()
    for node in nodes:
        assert len(node._runtime.calls) == len(node._runtime.exposed) == 0
        assert not node._runtime.processes.monitors
        assert not node._runtime.processes.table.by_pid


@pytest.fixture
async def nodes(nodes):
    yield nodes
    await assert_no_leftovers(*nodes)


@pytest.fixture
async def pair(pair):
    yield pair
    await assert_no_leftovers(*pair)


async def echo(*terms):
    return terms


async def refused(node, peer, *call):
    with pytest.raises(RemoteError) as caught:
        await node.rpc(peer, *call)
    assert caught.value.kind == "error"
    return caught.value.reason


class CountingTuple(tuple):
    """A tuple that counts how often it is iterated."""

    iterations = 0

    def __iter__(self):
        self.iterations += 1
        return super().__iter__()


async def test_values_are_converted_like_remote_ones(nodes):
    a, b = nodes
    terms = (1, "text", Atom("x"), None, True, {"k": [2.5]})
    functions = {("m", "echo"): echo, ("true", "nil"): echo, (Atom("false"), Atom("f")): echo}
    value = CountingTuple((1, b"2", [3]))

    async def give():
        return value

    with b.expose({**functions, ("m", "give"): give}):
        expected = (1, b"text", Atom("x"), None, True, {b"k": [2.5]})
        assert await a.rpc(b.name, "m", "echo", *terms) == expected
        # These atoms also decode to Python constants.
        assert await a.rpc(b.name, "true", "nil", 1) == (1,)
        assert await a.rpc(b.name, "false", "f", 1) == (1,)
        assert await a.rpc(b.name, "m", "give") == (1, b"2", [3])
    assert value.iterations == 1, "the result must be encoded only once"
    assert await refused(a, b.name, "true", "nil") == NOTSUP


class BrokenMapping(UserDict):
    def items(self):
        raise ZeroDivisionError


class UnprintableError(Exception):
    def __repr__(self):
        raise ZeroDivisionError

    __str__ = __repr__


RAISED = [
    (UnprintableError(), ("error", None, [])),
    (RemoteError("error", Atom("why"), [1]), ("error", Atom("why"), [1])),
    (RemoteError("throw", [1]), ("throw", [1], ())),
    (RemoteError("exit", Atom("over")), ("exit", Atom("over"), ())),
    (RemoteError("no kind", Atom("why"), "no stack"), ("error", Atom("why"), [])),
    (ProcessExit(Atom("over")), ("exit", Atom("over"), ())),
    (KeyError("k"), ("error", (Atom("python_error"), b"KeyError", b"'k'"), [])),
    (ExceptionGroup("g", [KeyError("k")]), ("error", None, [])),
    (RemoteError("error", object()), ("error", None, [])),
    (RemoteError("error", Atom("why"), [object()]), ("error", None, [])),
    # These are returned, but cannot be encoded.
    *((value, ("error", None, [])) for value in (object(), 1e999, BrokenMapping(a=1))),
]


def is_python_frame(entry):
    return type(entry) is tuple and entry[0] is Atom("python")


async def test_exceptions_reach_the_caller(nodes):
    a, b = nodes

    async def fail(number):
        result = RAISED[number][0]
        if isinstance(result, Exception):
            raise result
        return result

    with b.expose({("m", "fail"): fail, ("m", "echo"): echo}):
        for number, (error, (kind, reason, stack)) in enumerate(RAISED):
            with pytest.raises(RemoteError) as caught:
                await a.rpc(b.name, "m", "fail", number)
            assert caught.value.kind == kind, error
            entries = [entry for entry in caught.value.stack if not is_python_frame(entry)]
            assert entries == list(stack), error  # tests/calls/remote checks the Python frames.
            got = caught.value.reason
            assert got == reason or (reason is None and got[0] is Atom("python_error"))
        with pytest.raises(EncodeError):
            await a.rpc(b.name, "m", "echo", object())
        assert await a.rpc(b.name, "m", "echo", 1) == (1,)
        assert a is b or (B in a.nodes.value and A in b.nodes.value)


async def test_overlapping_expose_blocks(a, b):
    call = partial(a.rpc, B, "m", "give")

    def giving(value):
        async def give():
            return value

        return {("m", "give"): give}

    with b.expose(giving(1)), b.expose({("m", "other"): echo}):
        with b.expose(giving(2)):
            assert await call() == 2
        assert await call() == 1
    assert await refused(a, B, "m", "give") == NOTSUP

    first = ExitStack()
    second = ExitStack()
    first.enter_context(b.expose(giving(1)))
    second.enter_context(b.expose(giving(2)))
    first.close()  # Exit the blocks out of order.
    assert await call() == 2
    second.close()
    assert await refused(a, B, "m", "give") == NOTSUP


async def test_invalid_expose_raises(single_node):
    async def keyword(*, a):
        return a

    async def generator():
        yield 1

    wrong = [(("m", "f"), value) for value in (1, keyword, generator)]
    names = ("mf", "m", ("m",), ("m", "f", 1), ("m", 1), 1)
    for exposed, function in wrong + [(value, echo) for value in names]:
        with pytest.raises(ConfigurationError), single_node.expose({exposed: function}):
            raise AssertionError(exposed)
    functions = {("m", "f"): lambda x: echo(x), ("m", "g"): lambda: 1, ("m", "h"): partial(echo, 1)}
    with single_node.expose(functions):
        assert await single_node.rpc(A, "m", "f", 1) == await single_node.rpc(A, "m", "h") == (1,)
        assert await single_node.rpc(A, "m", "g") == 1, "a lambda may be async or not"


async def test_running_call_outlives_expose_block(nodes, autojump_clock):
    a, b = nodes

    async def slow():
        await trio.sleep(10)
        return "done"

    async def call():
        assert await a.rpc(b.name, "m", "slow") == b"done"

    async with trio.open_nursery() as nursery:
        with b.expose({("m", "slow"): slow}):
            nursery.start_soon(call)
            await trio.sleep(1)
        assert await refused(a, b.name, "m", "slow") == NOTSUP


async def test_functions_sharing_a_task_are_isolated(nodes, autojump_clock):
    a, b = nodes
    rng = random.Random(3)
    own = ContextVar("own", default=None)

    async def work(mode, number):
        assert own.get() is None
        own.set(number)
        if mode == 1:
            with trio.move_on_after(0.1):
                await trio.sleep(0.1 * (number % 3))
        elif mode == 2:
            async with trio.open_nursery() as nursery:  # noqa: ASYNC112 - user code may do this
                nursery.start_soon(trio.sleep, 0.1)
        elif mode == 3:
            raise RemoteError("error", own.get())
        assert own.get() == number
        return own.get()

    async def call(number):
        mode = rng.randrange(4)
        with trio.move_on_after(rng.choice([0.05, 100])) as scope:
            invoke = refused if mode == 3 else type(a).rpc
            assert await invoke(a, b.name, "m", "work", mode, number) == number
        assert not scope.cancelled_caught or mode in {1, 2}

    with b.expose({("m", "work"): work}):
        for _ in range(5):
            async with trio.open_nursery() as nursery:
                for number in range(100):
                    nursery.start_soon(call, number)


async def test_keyboard_interrupt_protection(a, b, monkeypatch):
    protected = []
    next_pid = b._runtime.processes.identifiers.next_pid

    def begin():
        protected.append(trio.lowlevel.currently_ki_protected())
        return next_pid()

    async def work():
        await trio.lowlevel.checkpoint()
        return trio.lowlevel.currently_ki_protected()

    monkeypatch.setattr(b._runtime.processes.identifiers, "next_pid", begin)
    with b.expose({("m", "work"): work}):
        assert not any([await a.rpc(B, "m", "work") for _ in range(50)])
    # Only the fast path allocates the pid between a function's steps, and not for every call.
    assert any(protected) or not COMPILED


class Sleeper:
    """Counts how often its `sleep` method was started and cancelled."""

    def __init__(self):
        self.begun = 0
        self.cancelled = 0

    async def sleep(self):
        self.begun += 1
        try:
            await trio.sleep(1000)
        except trio.Cancelled:
            self.cancelled += 1
            raise


async def test_cancelling_call_cancels_function(nodes, autojump_clock):
    a, b = nodes
    sleeper = Sleeper()
    with b.expose({("m", "sleep"): sleeper.sleep}):
        for seconds in (5, 0):
            with trio.move_on_after(seconds) as scope:
                await a.rpc(b.name, "m", "sleep")
            assert scope.cancelled_caught
            await wait_all_tasks_blocked()
            assert sleeper.begun == sleeper.cancelled


async def test_waiting_functions_start_promptly(a, b):
    sleeper = Sleeper()
    with b.expose({("m", "sleep"): sleeper.sleep}):
        await a.connect(B)
        async with trio.open_nursery() as nursery:
            for _ in range(200):
                nursery.start_soon(a.rpc, B, "m", "sleep")
            for _ in range(50):  # Scheduler passes.
                await trio.lowlevel.checkpoint()
            assert sleeper.begun == 200
            nursery.cancel_scope.cancel()


async def test_abandoned_call_is_killed_later(autojump_clock, network):
    sleeper = Sleeper()
    async with network.open_node(A) as a, network.open_node(B) as b:
        with b.expose({("m", "sleep"): sleeper.sleep}):
            await a.connect(B)
            network.cut(A, B)
            with trio.move_on_after(1):
                await a.rpc(B, "m", "sleep")
            assert len(a._runtime.calls) == 1
            network.heal(A, B)
            await wait_all_tasks_blocked()
            assert (sleeper.begun, sleeper.cancelled) == (1, 1)
            assert len(a._runtime.calls) == 0
            network.cut(A, B)
            with trio.move_on_after(1):
                await a.rpc(B, "m", "sleep")
            await a.disconnect(B)
            assert len(a._runtime.calls) == 0


async def test_closing_node_cancels_running_call(autojump_clock, network):
    sleeper = Sleeper()

    async def fails_when_cancelled():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(sleeper.sleep)
            try:
                await sleeper.sleep()
            finally:
                raise KeyError("on the way out")

    async def call(node):
        with pytest.raises(ProcessDown):
            await node.rpc(B, "m", "sleep")

    async with network.open_node(A) as a, trio.open_nursery() as nursery:
        async with network.open_node(B) as b:
            with b.expose({("m", "sleep"): fails_when_cancelled}):
                nursery.start_soon(call, a)
                await trio.sleep(1)
        assert sleeper.cancelled == sleeper.begun == 2
        with pytest.raises(PeerUnreachable):
            await a.rpc(B, "m", "sleep")
    with pytest.raises(trio.ClosedResourceError):
        await a.rpc(A, "m", "sleep")
    with pytest.raises(trio.ClosedResourceError):
        a.expose({})


class RecordingRequest(PendingReply):
    """A spawn request that appends its replies and its exit reason to a list."""

    def __init__(self, ref, replies):
        super().__init__(ref.wire, B)
        self.started = replies.append
        self.refused = replies.append
        self.down = replies.append


def send_spawn_request(
    node, replies=None, *, function=("erpc", "execute_call"), arguments, options=(), sender=None
):
    """Send a spawn request by hand."""
    ref = node._runtime.identifiers.make_reference()
    if replies is not None:
        node._runtime.processes.calls[ref.wire] = RecordingRequest(ref, replies)
    pid = sender or node._runtime.kernel.pid
    mfa = (*map(Atom, function), len(arguments))
    request = control.SpawnRequest(ref, pid, pid, mfa, list(options), arguments)
    assert node._runtime.processes.emit(B, request)


@pytest.fixture
async def echo_nodes():
    """Yield a client node, a node that exposes `echo`, and a list for the replies."""
    replies = []
    async with open_memory_nodes(A, B) as (a, b):
        await a.connect(B)
        with b.expose({("m", "echo"): echo}):
            yield a, b, replies
            await wait_all_tasks_blocked()
            assert b.nodes.value == {A}
            assert await a.ping(B)


ECHO = (Atom("m"), Atom("echo"))
INVALID_REQUESTS = {
    "names that are numbers": ({"arguments": [1, 2, 3, []]}, "notsup"),
    "names that are binaries": ({"arguments": [1, b"m", b"echo", []]}, "notsup"),
    "too many arguments": ({"arguments": [1, *ECHO, [], 1]}, "notsup"),
    "an improper list": ({"arguments": [1, *ECHO, ImproperList((1,), 2)]}, "badarg"),
    "an unknown option": ({"arguments": [1, *ECHO, []], "options": [Atom("x")]}, "badopt"),
    "an option of numbers": ({"arguments": [1, *ECHO, []], "options": [(1, 2)]}, "badopt"),
    "a long name": ({"function": ("m" * 255, "\u00fc" * 255), "arguments": []}, "notsup"),
}


async def test_invalid_spawn_requests_are_refused(echo_nodes):
    a, b, replies = echo_nodes
    for description, (request, reason) in INVALID_REQUESTS.items():
        send_spawn_request(a, replies, **request)
        await wait_all_tasks_blocked()
        assert replies.pop() is Atom(reason), description
        assert not replies
    foreign_pid = Pid(node=Atom("c@memory"), id=1, serial=0, creation=1)
    send_spawn_request(a, replies, arguments=[1, *ECHO, []], sender=foreign_pid)
    await wait_all_tasks_blocked()
    assert not replies, "a request with a forged sender must be ignored"
    assert len(b._runtime.exposed) == 0


async def test_any_result_tag_is_returned(echo_nodes):
    a, _, replies = echo_nodes
    for tag in (None, {1: [2]}, ImproperList((1,), 2), b"x" * 100_000):
        send_spawn_request(a, replies, arguments=[tag, *ECHO, [7]], options=[Atom("monitor")])
        await wait_all_tasks_blocked()
        assert replies.pop() == (tag, Atom("return"), (7,))


async def test_failing_spawn_is_logged_once(a, b, caplog):
    async def crash():
        raise ValueError("broken")

    with b.expose({("m", "crash"): crash, ("m", "echo"): echo}):
        for _ in range(5):
            await a.rpc(B, "m", "echo")
            send_spawn_request(a, function=("m", "crash"), arguments=[])
        await wait_all_tasks_blocked()
        assert await a.rpc(B, "m", "echo") == ()
    assert caplog.text.count("called m:crash/0") == 1  # The others are rate-limited.
    assert "ValueError: broken" in caplog.text


@pytest.mark.parametrize(
    ("stack", "suffix"),
    [
        ([(Atom("m"), Atom("f"), 2, [])], ": m:f/2"),
        ([(Atom("m\n"), Atom("\x1b"), [], [])], r": m\n:\x1b/0"),
        ([(Atom("m" * 255), Atom("f"), [], [])], f": {'m' * 200}.../0"),
        ([(Atom("m"), Atom("f"), 10**5000, [])], ""),
        ([(Atom("m"), Atom("f"), b"secret", [])], ""),
        ([(b"secret", Atom("f"), [], [])], ""),
        ([1], ""),
        (None, ""),
    ],
    ids=["arity", "escaped", "long", "huge arity", "no arity", "no atom", "no frame", "no list"],
)
def test_text_of_undef_with_unusual_stack(stack, suffix):
    assert str(RemoteError("error", Atom("undef"), stack)) == f"error: undef{suffix}"
