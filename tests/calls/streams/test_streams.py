"""Streams: the kinds of generators, flow control, errors, and finding a server."""

import functools
import threading
import time
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import trio

from barnacle_trio import Atom, GlobalName, Pid, ProcessDown, RemoteError, in_process, open_node
from barnacle_trio.testing import open_memory_nodes
from tests.support.beam import COOKIE, unique
from tests.support.memory_pairs import A, B
from tests.support.process import until


async def count(to):
    for number in range(to):
        yield number


def count_in_thread(to):
    yield from range(to)


def decorated(function):
    @functools.wraps(function)
    def wrapper(argument):
        return function(argument)

    return wrapper


def fail_in_process(to):
    yield from range(to)
    raise SystemExit(3)


@asynccontextmanager
async def serving(node, **functions):
    async with trio.open_nursery() as nursery:
        for name, function in functions.items():
            await nursery.start(node.serve_stream, name, function)
        yield
        nursery.cancel_scope.cancel()


async def read(node, dest, argument):
    """Return all items of a stream, and the exception that followed them."""
    got = []
    try:
        async with node.stream(dest, argument) as items:
            async for item in items:
                got.append(item)
    except (RemoteError, ProcessDown) as error:
        return got, error
    return got, None


KINDS = {
    "async": count,
    "plain": count_in_thread,
    "async, decorated": decorated(count),
    "plain, decorated": decorated(count_in_thread),
    "partial": functools.partial(count),
    "lambda": lambda to: range(to),
    "in a process": in_process(count_in_thread),
}


@pytest.mark.parametrize("kind", KINDS)
async def test_every_kind_of_generator(a, b, kind):
    async with serving(b, numbers=KINDS[kind]):
        for to in (5000,) if kind == "in a process" else (0, 5000):
            assert await read(a, ("numbers", B), to) == ([*range(to)], None)


@pytest.mark.slow
async def test_process_start_survives_timeouts(a, b):
    async with serving(b, numbers=in_process(count_in_thread)):
        for _ in range(300):
            with trio.move_on_after(0.2):
                assert await read(a, ("numbers", B), 2) == ([0, 1], None)
                return
    pytest.fail("every attempt timed out")


async def test_busy_reader_lets_other_tasks_run(a, b, nursery):
    turns = 0

    async def take_turns():
        nonlocal turns
        while True:
            await trio.lowlevel.checkpoint()
            turns += 1

    async with serving(b, count=count), a.stream(("count", B), 300) as items:
        await anext(items)
        nursery.start_soon(take_turns)
        async for _piece in items:
            time.sleep(0.0005)  # noqa: ASYNC251 - work
    assert turns > 50
    nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_exception_follows_items(a, b):
    async def fails(error):
        yield 1
        if error == b"group":
            async with trio.open_nursery():
                raise KeyError("fig")
        raise {b"exit": SystemExit(3), b"throw": RemoteError("throw", 7)}[error]

    async def wrong(size):
        yield 1
        yield bytes(size) if size else object()

    def exits(_argument):
        yield 1
        raise SystemExit(3)

    async with serving(b, fails=fails, wrong=wrong, exits=exits, far=in_process(fail_in_process)):
        for name, argument, reason in [
            ("fails", "group", "KeyError"),
            ("fails", "exit", "SystemExit"),
            ("fails", "throw", "throw: 7"),
            ("exits", None, "SystemExit"),
            ("far", 2, "SystemExit"),
            ("wrong", 0, "EncodeError"),
            ("wrong", 100_000_000, "EncodeError"),
        ]:
            got, error = await read(a, (name, B), argument)
            assert got == ([0, 1] if name == "far" else [1])
            assert reason in str(error)
        assert "noproc" in str((await read(a, ("nobody", B), 1))[1])


async def test_item_over_reader_limit_fails():
    async def make(size):
        yield 1
        yield bytes(size)

    async with (
        open_node(unique("small"), cookie=COOKIE, max_message=100_000) as small,
        open_node(unique("large"), cookie=COOKIE) as large,
        serving(large, make=make),
    ):
        assert await read(small, ("make", large.name), 100_000) == ([1, bytes(100_000)], None)
        got, error = await read(small, ("make", large.name), 1_000_000)
        assert got == [1]
        assert "max_message" in str(error)


@pytest.mark.parametrize("kind", ["async", "plain"])
async def test_reader_paces_and_closes_generator(a, b, kind):
    made = []
    closed = []

    def plain(_argument):
        try:
            while True:
                made.append(1)
                yield 1
        finally:
            closed.append(1)

    async def later(argument):
        try:
            for item in plain(argument):
                yield item
        finally:
            closed.append(1)

    async with serving(b, ones=plain if kind == "plain" else later):
        async with a.stream(("ones", B), None) as items:
            await anext(items)
            await until(lambda: len(made) > 1000)
            await trio.sleep(0.1)
            assert len(made) < 4000
        await until(lambda: closed)
        closed.clear()
        async with a.stream(("ones", B), None) as items:
            await anext(items)
            await a.disconnect(B)
            with pytest.raises(ProcessDown, match="noconnection"):
                async for _ in items:
                    pass
        await until(lambda: closed)


async def test_items_are_pushed_within_window(a, b, autojump_clock):
    async def slow(to):
        for number in range(to):
            await trio.sleep(1)
            yield number

    await a.connect(B)
    async with serving(b, slow=slow), a.open_mailbox() as box:
        ref = box.monitor(("slow", B))
        single = (Atom("next"), ref)
        last = ref
        got = []
        for request in ((Atom("open"), ref, 5, 100, 10_000, 100), (Atom("next"), ref)):
            await a.send(("slow", B), (Atom("$gen_call"), (box.pid, ref), request))
            with trio.move_on_after(10):  # Only as many arrive as fit into the window.
                async for message in box:
                    got.append(message)
    assert got[:3] == [(single, [0]), (single, [1]), (last, [2])]
    assert got[3:] == [(single, [3, 4]), (last, Atom("done"))]


async def test_streams_finish_during_drain(a, b, autojump_clock):
    async def slow(to):
        for _ in range(to):
            await trio.sleep(1)
            yield bytes(40_000)  # This is larger than the reader's window.

    results = {}

    async def note(to):
        got, error = await read(a, ("slow", B), to)
        results[to] = len(got), error

    async with serving(b, slow=slow), trio.open_nursery() as nursery:
        for to in (8, 100):
            nursery.start_soon(note, to)
        await trio.sleep(0.5)
        await b.drain(10)
    assert results[8] == (8, None)
    assert results[100][0] == 10
    assert isinstance(results[100][1], ProcessDown)


async def test_forged_reader_is_not_dialled(a, b):
    made = []

    def numbers(to):
        made.append(to)
        yield from range(to)

    async with serving(b, numbers=numbers):
        named = Pid(node=Atom("victim@memory"), id=1, serial=0, creation=1)
        ref = a._runtime.identifiers.make_reference()
        call = Atom("$gen_call"), (named, ref), (Atom("open"), ref, 1)
        await a.send(("numbers", B), call)
        assert await read(a, ("numbers", B), 2) == ([0, 1], None)
    assert made == [2]


async def test_stream_with_global_name(nursery):
    async with open_memory_nodes(A, B, member=True) as (here, there):
        await here.connect(B)
        pid = await nursery.start(there.serve_stream, "numbers", count)
        assert await there.register_name(Atom("numbers"), pid)
        for reader in here, there:
            assert await read(reader, GlobalName(Atom("numbers")), 3) == ([0, 1, 2], None)


READ = """
Read = fun Read(Server, Request, Ref) ->
  case gen_server:call(Server, Request) of
    Items when is_list(Items) -> Items ++ Read(Server, {{next, Ref}}, Ref);
    End -> [End]
  end
end,
Ref = make_ref(),
Read({{numbers, '{node}'}}, {{open, Ref, {argument}}}, Ref)
"""


async def test_least_busy_server_is_chosen(autojump_clock):
    async def where(node, _argument):
        yield node.name
        await trio.sleep_forever()

    async with open_memory_nodes("a@h", "b@h", "c@h") as (node, *others), AsyncExitStack() as stack:
        for other in others:
            await node.connect(other.name)
            await stack.enter_async_context(serving(other, names=functools.partial(where, other)))
        await node.wait_for_members("pg", (Atom("stream"), Atom("names")), 2)
        found = []
        for _ in range(6):
            names = await stack.enter_async_context(node.stream("names", None))
            found.append(await anext(names))
        assert sorted(found) == [b"b@h"] * 3 + [b"c@h"] * 3


async def test_beam_reader(node, beam):
    closed = threading.Event()

    def numbers(to):
        try:
            yield from range(1000, 1000 + to)
            if to == 2:
                raise RemoteError("throw", Atom("up"))
        finally:
            closed.set()

    async with serving(node, numbers=numbers):
        await node.connect(beam.name)
        for argument, end in ((3, "1001,1002,done]"), (2, "1001,{throw,up}]")):
            code = READ.format(node=node.name, argument=argument)
            assert await beam.eval(" ".join(code.split())) == f"[1000,{end}"
        closed.clear()
        call = f"gen_server:call({{numbers, '{node.name}'}}, {{open, make_ref(), 1000000}})"
        await beam.eval(f"spawn(fun() -> {call} end)")  # The reader exits after this call.
        await until(closed.is_set)
