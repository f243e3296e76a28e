"""Tests of the barnacle's registered process, called from Python and real BEAM nodes."""

from contextlib import asynccontextmanager
from json import loads

import pytest
import trio

from barnacle_trio import custom_transport, open_barnacle, open_node
from barnacle_trio._base.errors import ConfigurationError, DiscoveryError, ProcessDown
from barnacle_trio.etf import Atom, decode
from barnacle_trio.testing import HANG, ScriptedStrategy, open_memory_nodes
from tests.support.barnacles import Leaving, settle
from tests.support.beam import COOKIE, open_beam, unique
from tests.support.erlang import erlangs

A, B, NAME = "a@memory", "b@memory", "my_barnacle"
OK, ERROR = Atom("ok"), Atom("error")


@asynccontextmanager
async def open_caller(erlang):
    """Yield a node, the name of a calling node, and a function that calls ``my_barnacle``."""
    if erlang is None:
        async with open_memory_nodes(A, B) as (a, b):
            yield a, B, lambda request: b.call((NAME, A), Atom(request))
        return
    async with open_node(unique("py"), cookie=COOKIE) as node, open_beam(erlang) as beam:

        async def call(request):
            reply = f"gen_server:call({{{NAME}, '{node.name}'}}, {request})"
            return decode(bytes(loads(await beam.eval(f"binary_to_list(term_to_binary({reply}))"))))

        yield node, beam.name, call


@pytest.mark.parametrize("erlang", [pytest.param(None, id="python"), *erlangs()])
async def test_remote_control_calls(erlang, epmd_port, monkeypatch):
    strategy = ScriptedStrategy()
    async with (
        open_caller(erlang) as (node, caller, call),
        open_barnacle(strategy, node, registered_name=NAME, poll_interval=1000) as barnacle,
    ):
        strategy.answer = [caller, "no name"]
        ok, result = await call("refresh")
        assert ok is OK
        assert result[Atom("nodes")] == [Atom(caller)]
        assert list(result[Atom("failed")]) == [b"no name"]
        assert result[Atom("discovery_error")] is None
        assert await call("nodes") == (OK, [Atom(caller)])
        assert (await call("pause"), barnacle.status().state) == (OK, "paused")
        ok, status = await call("status")
        assert status[Atom("state")] == Atom("paused")
        assert status[Atom("peers")] == {Atom(caller): Atom("connected")}
        assert (await call("resume"), barnacle.status().state) == (OK, "running")
        for unknown in ("dance", "{refresh, 7}"):
            assert await call(unknown) == (ERROR, Atom("unknown_request"))
        strategy.answer = DiscoveryError("no route")
        assert await call("refresh") == (ERROR, b"no route")
        ok, status = await call("status")
        assert status[Atom("last_error")] == b"no route"

        monkeypatch.setattr("barnacle_trio._core.loop.remote_control.REPLY_TIMEOUT", 0.2)
        strategy.answer = HANG
        assert await call("refresh") == (ERROR, Atom("pending"))


async def test_slow_refresh_returns_pending(autojump_clock):
    async with (
        open_memory_nodes(A, B) as (a, b),
        open_barnacle(ScriptedStrategy(HANG), a, registered_name=NAME, poll_interval=1000),
        trio.open_nursery() as nursery,
    ):

        async def refresh():
            assert await b.call((NAME, A), Atom("refresh")) == (ERROR, Atom("pending"))
            assert trio.current_time() == pytest.approx(4.0)

        for _ in range(20):
            nursery.start_soon(refresh)
        await trio.sleep(1)
        await b.send((NAME, A), "whatever")
        await b.cast((NAME, A), Atom("refresh"))
        ok, status = await b.call((NAME, A), Atom("status"))
        assert (ok, status[Atom("state")]) == (OK, Atom("running"))
        assert trio.current_time() == 1


async def test_registered_name_is_exclusive(autojump_clock):
    async with open_memory_nodes(A) as (a,):
        async with a.open_mailbox(NAME):
            with pytest.raises(ConfigurationError, match="cannot be registered as 'my_barnacle'"):
                await open_barnacle(ScriptedStrategy(), a, registered_name=NAME).__aenter__()
        for transport in (a, a, custom_transport(a, connect=a.connect)):
            async with open_barnacle(ScriptedStrategy(), transport, registered_name=NAME):
                assert await a.call((NAME, A), Atom("nodes")) == (OK, [])


@pytest.mark.parametrize("end", ["shutdown", "drain"])
async def test_call_during_shutdown_or_drain(end, autojump_clock):
    reasons = []
    async with (
        open_memory_nodes(A, B) as (a, b),
        open_barnacle(Leaving(HANG), a, registered_name=NAME) as barnacle,
        trio.open_nursery() as nursery,
    ):

        async def refresh():
            try:
                _error, reason = await b.call((NAME, A), Atom("refresh"))
            except ProcessDown as error:
                reason = error.reason
            reasons.append(reason.name)

        nursery.start_soon(refresh)
        await settle()
        nursery.start_soon(getattr(barnacle, end))
        await settle()
        await refresh()
    assert reasons == (["shutdown", "noproc"] if end == "shutdown" else ["closed", "closed"])
