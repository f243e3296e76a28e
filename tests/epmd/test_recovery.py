"""A new port mapper gives no incomplete answer while running nodes register again."""

from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from unittest.mock import ANY

import pytest
import trio

from barnacle_trio.epmd import Epmd, lookup, names, open_registration, serve_epmd
from barnacle_trio.epmd._recovery import RECOVERY_SECONDS
from barnacle_trio.epmd._server import EpmdServer
from tests.support import epmd_lab as lab
from tests.support.beam import open_beam
from tests.support.erlang import require_erlangs
from tests.support.platforms import needs_linux
from tests.support.process import until

pytestmark = pytest.mark.real_time

ONE, TWO, BEAM = "one@127.0.0.1", "two@127.0.0.1", "beam@127.0.0.1"


@pytest.fixture
def epmd_port(port, monkeypatch):
    """A port for this test only, since a detached port mapper may outlive a test."""
    monkeypatch.setenv("ERL_EPMD_PORT", str(port))
    return port


@asynccontextmanager
async def open_predecessor(kind, port):
    """Run a port mapper in another process, and yield the process."""
    if kind == "otp":
        async with lab.real_epmd(port) as process:
            yield process
    else:
        async with lab.open_python_node(ONE, 1111, port) as program:
            yield program.process


@pytest.mark.parametrize("kind", [pytest.param("otp", marks=pytest.mark.slow), "ours"])
async def test_list_is_complete_after_takeover(kind, epmd_port, mock_clock):
    async def end_recovery_when_beam_is_back():
        await lookup("beam", "127.0.0.1")
        mock_clock.jump(RECOVERY_SECONDS)

    mock_clock.rate = 1
    async with (
        open_predecessor(kind, epmd_port) as predecessor,
        open_beam(require_erlangs()[-1], BEAM),
        lab.open_member(mapper := Epmd(), TWO, 2222),
    ):
        predecessor.kill()
        await until(lambda: mapper._is_own)
        await lookup("two", "127.0.0.1")

        mock_clock.rate = 0  # On a busy machine, the BEAM node may register late.
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(end_recovery_when_beam_is_back)
                assert await names() == {"two": 2222, "beam": ANY}
        finally:
            mock_clock.rate = 1


@pytest.mark.slow
@needs_linux("the port mapper looks for BEAM processes in /proc")
@pytest.mark.parametrize("successor", ["node", "server"])
async def test_list_is_complete_after_restart(successor, epmd_port, mock_clock, nursery):
    mock_clock.rate = 1
    async with (
        open_predecessor("ours", epmd_port) as predecessor,
        open_beam(require_erlangs()[-1], BEAM),
    ):
        predecessor.kill()
        await predecessor.wait()
        await nursery.start(lab.serving(Epmd(), ONE) if successor == "node" else serve_epmd)

        mock_clock.rate = 0  # On a busy machine, the BEAM node may register late.
        try:
            assert "beam" in await names()
        finally:
            mock_clock.rate = 1


@pytest.mark.slow
async def test_list_is_complete_after_takeover_and_handover(epmd_port):
    async with (
        lab.real_epmd(epmd_port) as predecessor,
        open_beam(require_erlangs()[-1], BEAM),
        AsyncExitStack() as stack,
    ):
        async with lab.open_member(mapper := Epmd(), TWO, 2222):
            predecessor.kill()
            await until(lambda: mapper._is_own)
            other, _answer = await lab.register(epmd_port, lab.alive(b"other"))
            await stack.enter_async_context(other)

        assert await lab.names_after_handover(epmd_port) == {"other": 1234, "beam": ANY}


async def test_first_port_mapper_does_not_wait(mock_clock, port):
    # The clock stands still, so any delay would hang.
    async with lab.open_member(Epmd(port=port), ONE, 1111):
        assert await names(port=port) == {"one": 1111}
        assert await lookup("unknown", "127.0.0.1", port) is None
        mock_clock.rate = 1


async def test_only_incomplete_answers_wait(mock_clock, nursery):
    server = EpmdServer(0, replaces_another=True)
    nursery.start_soon(server.run)
    find = partial(lookup, host="127.0.0.1", port=server.port)
    answers = {}

    async def ask(key, query):
        answers[key] = await query()

    async def wait_until(condition):
        while not condition():
            await trio.lowlevel.checkpoint()

    nursery.start_soon(ask, "list", partial(names, port=server.port))
    nursery.start_soon(ask, "late", partial(find, "late"))
    nursery.start_soon(ask, "unknown", partial(find, "unknown"))
    await trio.testing.wait_all_tasks_blocked(0.1)
    assert answers == {}

    async with open_registration("late", 1111, port=server.port):
        assert (await find("late")).port == 1111
        await wait_until(lambda: answers)
        assert answers == {"late": await find("late")}

        mock_clock.jump(3)
        await wait_until(lambda: len(answers) == 3)
        assert answers["list"] == {"late": 1111}
        assert answers["unknown"] is None
