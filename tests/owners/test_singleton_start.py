"""`nursery.start` with `serve_singleton`, and with the other `serve_*` functions."""

import inspect

import pytest
import trio

import barnacle_trio
from barnacle_trio import Atom, ConfigurationError, GlobalName, Node, ProcessDown, page
from barnacle_trio.epmd import serve_epmd
from barnacle_trio.testing import MemoryNetwork

A = "a@127.0.0.1"
B = "b@127.0.0.1"
NAME = Atom("counter")


def answer_with(value):
    async def handler(_request):
        return value

    return handler


def test_every_serve_function_takes_task_status():
    functions = {
        name: getattr(owner, name)
        for owner in (barnacle_trio, Node, page)
        for name in dir(owner)
        if name.startswith("serve_")
    }
    functions["serve_epmd"] = serve_epmd

    assert {"serve_singleton", "serve_barnacle", "serve_page"} <= set(functions)
    for name, function in functions.items():
        assert "task_status" in inspect.signature(function).parameters, name


async def test_start_returns_when_serving_or_standing_by(autojump_clock):
    network = MemoryNetwork()
    async with (
        network.open_node(A, member=True) as a,
        network.open_node(B, member=True) as b,
        trio.open_nursery() as nursery,
    ):
        await a.connect(B)
        await a.members.wait_value(bool)

        with trio.fail_after(60):
            await nursery.start(a.serve_singleton, NAME, answer_with(1))
            assert await a.call(GlobalName(NAME), None) == 1

            await nursery.start(b.serve_singleton, NAME, answer_with(2))
            assert await b.call(GlobalName(NAME), None) == 1

        await a.drain(0)
        await trio.sleep(10)
        assert await b.call(GlobalName(NAME), None) == 2
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("member", [True, False], ids=["name taken", "no member"])
async def test_start_does_not_wait_for_the_name(member, autojump_clock):
    async with (
        MemoryNetwork().open_node(A, member=member) as node,
        node.open_mailbox() as mailbox,
        trio.open_nursery() as nursery,
    ):
        if member:
            await node.register_name(NAME, mailbox)

        with trio.fail_after(60):
            await nursery.start(node.serve_singleton, NAME, answer_with(1))

        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    ("name", "label"), [(NAME, "counter"), ("two\nlines", "two lines"), ((1, 2), "(1, 2)")]
)
async def test_crash_is_logged_with_the_name(name, label, autojump_clock, caplog):
    async def crash(_request):
        raise ValueError("a bug")

    async with MemoryNetwork().open_node(A, member=True) as node, trio.open_nursery() as nursery:
        await nursery.start(node.serve_singleton, name, crash)
        with pytest.raises(ProcessDown):
            await node.call(GlobalName(name), None)
        await trio.sleep(1)
        nursery.cancel_scope.cancel()

    assert f"[{label}] crashed" in caplog.text


async def test_start_raises_for_invalid_arguments(autojump_clock):
    async with MemoryNetwork().open_node(A, member=True) as node, trio.open_nursery() as nursery:
        with pytest.raises(ConfigurationError):
            await nursery.start(node.serve_singleton, NAME, "not a handler")
