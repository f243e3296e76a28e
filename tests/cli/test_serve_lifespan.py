"""`barnacle serve --lifespan`, as a real process."""

import re

import pytest

from barnacle_trio import epmd, open_barnacle
from tests.cli import lifespans, served
from tests.node.test_peer_events import record, summarize
from tests.support.cli_lab import assert_fails, barnacle, call_in_flight, running, serving
from tests.support.platforms import needs_posix
from tests.support.process import STOP_SIGNAL, send_signal, until

on_both_loops = pytest.mark.parametrize("loop", ["trio", "asyncio"])


def flags(name, loop="trio"):
    return "--lifespan", f"{lifespans.__name__}:{name}", "--loop", loop


@on_both_loops
async def test_lifespan_surrounds_the_node(caller, gate, loop):
    limit = ("--max-concurrent", "wait_in_thread=2", "--grace", 60)
    async with serving(lifespans.__name__, *flags("lifespan", loop), *limit) as worker:
        assert await caller.run(lifespans.search.options(node=worker.name)) == "pool for ann"
        assert await caller.run(lifespans.tenant_in_thread.options(node=worker.name)) == "ann"
        async with (
            call_in_flight(caller, worker, served.wait_in_thread, gate) as first,
            call_in_flight(caller, worker, served.wait_in_thread, gate) as second,
        ):
            send_signal(worker.process, STOP_SIGNAL)
            await worker.line("leaving")
            gate.touch()
        result = await worker.end(None)
    assert first == second == [worker.process.pid]
    assert (result.code, result.err) == (0, "")
    assert result.out.startswith("opened\n")
    assert result.out.endswith("left\nclosed\n")


async def test_lifespan_is_not_found_by_its_name():
    async with serving(lifespans.__name__) as worker:
        assert "opened" not in (await worker.end()).out


@on_both_loops
async def test_worker_drains_after_a_task_has_failed(caller, gate, tmp_path, loop):
    arguments = (served.__name__, *flags("crashing", loop), "--grace", 60)
    async with serving(*arguments, cwd=tmp_path) as worker:
        async with call_in_flight(caller, worker, served.wait_in_thread, gate) as outcome:
            (tmp_path / "crash").touch()
            await worker.line("leaving")
            gate.touch()
        result = await worker.end(None)
    assert (outcome, result.code) == ([worker.process.pid], 1)
    assert 'raise KeyError("lost the broker")' in result.err
    assert result.err.endswith(":crashing failed: KeyError: 'lost the broker'\n")


async def reason_of_exit(node, arguments, number, **options):
    """Return the reason that a peer reports when a worker exits, with or without a signal."""
    changes = record(node)
    async with (
        serving(served.__name__, *arguments, **options) as worker,
        open_barnacle(epmd([worker.name]), node) as peer,
    ):
        await peer.wait_for_nodes(1)
        if number is None:
            (options["cwd"] / "crash").touch()
        await worker.end(number)
        await until(lambda: not node.nodes.value)
    return summarize(changes)[-1]


@on_both_loops
async def test_failed_task_is_a_loss(node, tmp_path, loop):
    assert await reason_of_exit(node, flags("crashing", loop), None, cwd=tmp_path) == "lost"


@pytest.mark.parametrize("name", ["cancelling", "expiring"])
async def test_planned_exit_on_trio_is_not_a_loss(node, tmp_path, name):
    assert await reason_of_exit(node, flags(name), None, cwd=tmp_path) == "left"


@on_both_loops
@pytest.mark.parametrize("name", ["lifespan", "failing_exit"])
async def test_signal_is_not_a_loss(node, name, loop):
    assert await reason_of_exit(node, flags(name, loop), STOP_SIGNAL) == "left"


@needs_posix("signals")
async def test_failure_just_after_the_signal_is_not_a_loss(node, tmp_path):
    assert await reason_of_exit(node, flags("crashing_at_the_signal"), None, cwd=tmp_path) == "left"


@on_both_loops
async def test_failure_at_the_start(loop):
    result = await barnacle("serve", *flags("failing_start", loop))
    assert (result.code, result.out) == (1, "")
    assert re.findall(r'File "(.*)"', result.err) == [lifespans.__file__]
    assert result.err.endswith(" failed: SystemExit: no database\n")


async def test_asyncio_lifespan_on_trio_gets_advice():
    result = await barnacle("serve", *flags("for_asyncio"))
    assert "--loop asyncio" in result.err


@on_both_loops
async def test_failure_at_the_exit(loop):
    async with serving(*flags("failing_exit", loop)) as worker:
        result = await worker.end()
    assert result.code == 1
    assert 'raise KeyError("cannot flush")' in result.err


@on_both_loops
async def test_lifespan_is_left_normally_if_the_node_fails(caller, loop):
    result = await barnacle("serve", *flags("lifespan", loop), "--name", caller.name)
    assert_fails(result, 1, caller.name.basename)
    assert result.out == "opened\nclosed\n"


@on_both_loops
async def test_signal_cancels_the_start(loop):
    async with running("serve", *flags("slow_start", loop)) as worker:
        await worker.line("connecting")
        result = await worker.end()
    assert (result.code, result.out, result.err) == (0, "connecting\ncancelled\n", "")


@needs_posix("SIGTERM")
@on_both_loops
async def test_signal_wakes_an_idle_loop(loop):
    result = await barnacle("serve", *flags("signalled_in_a_thread", loop))
    assert (result.code, result.out, result.err) == (0, "connecting\ncancelled\n", "")


@pytest.mark.slow
async def test_stuck_function_does_not_prevent_the_cleanup(caller, gate):
    async with (
        serving(served.__name__, *flags("slow_exit", "asyncio"), "--grace", 0) as worker,
        call_in_flight(caller, worker, served.wait_in_thread, gate),
    ):
        result = await worker.end()
    assert result.code == 1
    assert result.out.endswith("closing\n")
    assert re.search("by force, 9 s after.*wait_in_thread.*the lifespan .*:slow_exit", result.err)


async def test_lifespan_may_configure_logging_but_not_signals():
    async with serving(served.__name__, *flags("configuring")) as worker:
        result = await worker.end()
    assert result.code == 0
    assert "replaced the program's handler for SIGTERM" in result.err


@needs_posix("signals")
async def test_signal_callback_of_asyncio_runs_as_the_warning_says():
    async with serving(served.__name__, *flags("with_signal_callback", "asyncio")) as worker:
        result = await worker.end()
    assert result.code == 0
    assert "add_signal_handler still runs" in result.err
    assert "got SIGTERM" in result.out


@needs_posix("signals")
async def test_nested_asyncio_loop_survives_a_signal():
    async with serving(served.__name__, *flags("with_nested_loop", "asyncio")) as worker:
        result = await worker.end()
    assert result.code == 0
    assert "Traceback" not in result.err


@needs_posix("fork")
async def test_signal_to_a_fork_does_not_reach_the_worker():
    async with serving(served.__name__, *flags("with_signalled_fork", "asyncio")) as worker:
        result = await worker.end()
    assert result.code == 0
    assert "got SIGUSR1" not in result.out


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--lifespan", "app"], "expects MODULE:NAME"),
        (flags("typo"), "has no typo"),
        (flags("for_fastapi"), "without parameters"),
        (flags("undecorated"), "asynccontextmanager"),
        (flags("with_state"), "got dict"),
        (flags("configuring"), "nothing to serve"),
        ([*flags("lifespan"), "--max-concurrent", "typo=2"], "served: search, wait_in_thread"),
    ],
)
async def test_unusable_lifespan(arguments, message):
    result = await barnacle("serve", *arguments)
    assert result.code == 2
    assert message in result.err.splitlines()[-1]
