"""What the status and its command say about a barnacle whose discovery has never succeeded."""

from contextlib import asynccontextmanager

import dns.rcode
import pytest
import trio

from barnacle_trio import DiscoveryError, epmd, merge, node_file, only, open_barnacle, remember
from barnacle_trio.cli import _status as command
from barnacle_trio.strategies import dns as by_dns
from barnacle_trio.testing import HANG, ScriptedStrategy
from tests.support.dns_server import open_scripted_dns, reply, resolver_for

DOWN = DiscoveryError("DNS is down")


@pytest.fixture
async def node(network):
    async with network.open_node("app@10.0.0.1") as node:
        yield node


@pytest.fixture
def run_status(network, monkeypatch):
    """Return a function that runs ``barnacle status`` in the memory network."""

    @asynccontextmanager
    async def open_status_client(name, _connection):
        async with network.open_node("barnacle_1@10.0.0.9", hidden=True) as client:
            yield command.StatusClient(client, name)

    async def emit(*_args, **_options):
        await trio.lowlevel.checkpoint()

    monkeypatch.setattr(command, "open_status_client", open_status_client)
    monkeypatch.setattr(command.console, "configure_logging", lambda *_args, **_options: None)
    monkeypatch.setattr(command.console, "emit", emit)
    return lambda node: command.status(node.name)


async def slow_answer(local):
    await trio.sleep(6)
    return [local]


@pytest.mark.parametrize(
    ("answers", "code", "max_seconds"),
    [
        ([[]], 0, 1),
        ([slow_answer], 0, 7),
        ([DOWN, DOWN, []], 0, 12),
        ([[], DOWN], 0, 1),
        ([DiscoveryError("half", partial=["app@10.0.0.1"])], 0, 1),
        ([DOWN], 3, 16),
        ([HANG], 3, 16),
        ([DiscoveryError("half", partial=[])], 3, 16),
    ],
)
async def test_command_waits_for_the_first_result(
    answers, code, max_seconds, autojump_clock, node, run_status
):
    async with open_barnacle(ScriptedStrategy(*answers), node):
        with trio.fail_after(max_seconds):
            assert await run_status(node) == code
        assert (node.status().headline.text == "Discovery is failing") == (code == 3)

        with trio.fail_after(1):
            assert await run_status(node) == code


async def test_command_does_not_wait_for_ever(autojump_clock, node, run_status):
    async def keep_resuming(barnacle):
        while True:
            await trio.sleep(4.1)
            await barnacle.pause()
            await barnacle.resume()

    async with (
        open_barnacle(ScriptedStrategy(DOWN), node) as barnacle,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(keep_resuming, barnacle)
        with trio.fail_after(16):
            assert await run_status(node) == 3
        nursery.cancel_scope.cancel()


async def test_paused_standby_is_no_problem(autojump_clock, node, run_status):
    async with (
        open_barnacle(epmd([]), node),
        open_barnacle(ScriptedStrategy(DOWN), node, name="standby") as standby,
    ):
        await standby.pause()
        await trio.sleep(60)
        assert await run_status(node) == 0


@pytest.mark.parametrize(
    "wrap",
    [
        lambda strategy, _path: strategy,
        lambda strategy, _path: only(merge(strategy, epmd([])), "app"),
        remember,
    ],
    ids=["plain", "merge", "remember"],
)
async def test_empty_source_does_not_block_a_cold_start(
    wrap, autojump_clock, node, run_status, tmp_path
):
    (tmp_path / "healthy").touch()
    async with open_barnacle(wrap(node_file(tmp_path / "healthy"), tmp_path / "saved"), node):
        await trio.sleep(20)
        assert await run_status(node) == 0


@pytest.mark.parametrize(
    ("name", "in_search_domain", "as_written", "code"),
    [
        ("app.test", "NXDOMAIN", "NXDOMAIN", 0),
        ("app.test", "SERVFAIL", "NXDOMAIN", 0),
        ("app.test", "NXDOMAIN", "SERVFAIL", 3),
        ("app", "NXDOMAIN", "REFUSED", 0),
        ("app", "SERVFAIL", "NXDOMAIN", 3),
        ("app", "SERVFAIL", "SERVFAIL", 3),
    ],
)
async def test_missing_dns_name_is_no_outage(
    name, in_search_domain, as_written, code, autojump_clock, node, run_status
):
    def script(query, _tcp):
        is_searched = query.question[0].name.to_text().endswith(".local.")
        rcode = dns.rcode.from_text(in_search_domain if is_searched else as_written)
        return [reply(query, rcode=rcode)]

    async with open_scripted_dns(script) as port:
        strategy = by_dns(name, resolver=resolver_for(port, search=["local"]))
        async with open_barnacle(strategy, node, poll_interval=100):
            assert await run_status(node) == code
            await trio.sleep(320)  # The name may be mistyped.
            assert await run_status(node) == 3
