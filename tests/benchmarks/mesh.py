"""How soon a cluster is complete: with dead peers in its list, in one process, and in several."""

import sys
from contextlib import AsyncExitStack, nullcontext
from functools import partial
from time import perf_counter

import trio

from barnacle_trio import epmd, open_barnacle, open_node
from tests.benchmarks.dial import floor
from tests.benchmarks.messages_peer import send_back
from tests.benchmarks.quota import hold
from tests.benchmarks.tables import median, print_table
from tests.support.beam import COOKIE, open_beam, unique
from tests.support.cluster_history import History
from tests.support.cluster_lab import open_all, open_nodes, open_peer, open_stalled
from tests.support.erlang import require_erlangs
from tests.support.process import run_program

GOOD, STALLED, RUNS = 10, 20, 5
DIALS = 64
"""As many as a barnacle has under way at once."""


async def connected_among(how):
    """Seconds until all good peers are connected that are listed among stalled ones."""
    async with (
        open_nodes(GOOD + 1) as nodes,
        open_stalled(STALLED, how) if how else nullcontext([]) as stalled,
    ):
        *good, node = sorted(nodes, key=str)  # the last one waits for nobody to dial it
        names = [*stalled, *(peer.name for peer in good)]
        began = perf_counter()
        async with open_barnacle(epmd(names), node) as barnacle:
            await barnacle.wait_for_nodes(GOOD)
            return perf_counter() - began


async def connected_one_by_one(stalled_first):
    """Seconds that a BEAM node takes, dialling one after the other as its cluster libraries do."""
    async with (
        open_nodes(GOOD) as good,
        open_stalled(stalled_first, "mute") as stalled,
        open_beam(require_erlangs()[-1]) as beam,
    ):
        names = ",".join(f"'{name}'" for name in (*stalled, *(peer.name for peer in good)))
        began = perf_counter()
        answer = await beam.eval(f"[net_kernel:connect_node(N) || N <- [{names}]]")
        assert answer.count("true") == GOOD
        return perf_counter() - began


async def stalled_table():
    rows = []
    for what, how in (
        ("barnacle, none stalled", None),
        (f"barnacle, {STALLED} that take connections and stay mute", "mute"),
        (f"barnacle, {STALLED} black holes", "black_hole"),
    ):
        times = [await connected_among(how) for _ in range(RUNS)]
        rows.append((what, median(times), max(times)))
    for number in (0, 1, 2):
        took = await connected_one_by_one(number)
        rows.append((f"BEAM, one after the other, {number} mute ones first", took, took))
    print_table(
        f"mesh: seconds until {GOOD} good peers are connected, {RUNS} runs each (BEAM: one)",
        ("who dials, and who is stalled", "median", "max"),
        rows,
    )


async def meshed(number):
    """Seconds until so many nodes of this process are a full mesh, each with a barnacle."""
    async with open_nodes(number) as nodes:
        names = [node.name for node in nodes]
        began = perf_counter()
        async with open_all(open_barnacle(epmd(names), node) for node in nodes) as barnacles:
            for barnacle in barnacles:
                await barnacle.wait_for_nodes(number - 1)
            return perf_counter() - began


async def bare(connections):
    """Seconds for so many bare TCP connects with two round trips, both ends in this process."""

    async def one(port, limit):
        async with limit:
            await floor(port)

    async with trio.open_nursery() as serving:
        [listener] = await serving.start(partial(trio.serve_tcp, send_back, 0, host="127.0.0.1"))
        port, limit = listener.socket.getsockname()[1], trio.CapacityLimiter(DIALS)
        began = perf_counter()
        async with trio.open_nursery() as nursery:
            for _ in range(connections):
                nursery.start_soon(one, port, limit)
        took = perf_counter() - began
        serving.cancel_scope.cancel("all are done")
    return took


async def one_process_table():
    rows = []
    for number in (10, 50):
        connections = number * (number - 1) // 2
        times = [(await meshed(number), await bare(connections)) for _ in range(3)]
        took, least = map(median, zip(*times, strict=True))
        each = took / connections * 1000
        rows.append((f"{number} nodes", connections, took, each, least, took / least))
    print_table(
        "mesh: one process, a barnacle on each node, median of 3",
        ("", "connections", "seconds", "ms each", "floor, s", "ratio"),
        rows,
    )
    print("  floor: as many bare TCP connects with two round trips")


async def starved():
    """A hundred nodes in one process that has a whole core, and then a tenth of one."""
    code = f"import trio, {__name__} as m; print('took', trio.run(m.meshed, 100), flush=True)"
    command, rows = (sys.executable, "-c", code), []
    for share in (1.0, 0.1):
        async with run_program(*command) as program, trio.open_nursery() as nursery:
            nursery.start_soon(hold, [program.process.pid], share)
            took = float((await program.line("took", seconds=1800)).split()[1])
            nursery.cancel_scope.cancel("all are connected")
        rows.append((f"{share:g} of a core", took, took * share))
    print_table("starved: 100 nodes in one process", ("", "seconds", "times the share"), rows)


async def processes(number):
    """Seconds from when the last of so many processes is a node until the last event of a kind."""
    history = History()

    async def start(stack):
        await stack.enter_async_context(open_peer(discover="local_epmd", history=history))

    async with open_node(unique("mapper"), cookie=COOKIE), AsyncExitStack() as stack:
        async with trio.open_nursery() as nursery:
            for _ in range(number):
                nursery.start_soon(start, stack)
        # Each is to have all others, and the one that serves the names.
        await history.until(lambda: len(history.since(0, "up")) == number**2, 60, "a full mesh")
    last = {event.what: event.at for event in sorted(history.events, key=lambda each: each.at)}
    return [max(0.0, last[what] - last["start"]) for what in ("connected", "up")]


async def processes_table():
    times = zip(*[await processes(5) for _ in range(RUNS)], strict=True)
    rows = [
        (what, median(taken), max(taken))
        for what, taken in zip(("all are connected", "all strategies name all"), times, strict=True)
    ]
    print_table(
        f"mesh: five Python processes by local_epmd, {RUNS} runs, seconds since the last one began",
        ("until", "median", "max"),
        rows,
    )
    print("  a node that dialled us counts for a barnacle once its strategy has named it")


async def main():
    await stalled_table()
    await one_process_table()
    await processes_table()
