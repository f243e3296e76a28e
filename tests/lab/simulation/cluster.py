"""The processes of a simulated cluster, and their faults."""

import math
import random
from contextlib import ExitStack, asynccontextmanager, contextmanager, nullcontext
from contextvars import ContextVar
from types import SimpleNamespace
from unittest.mock import patch

import trio
from trio.testing import MockClock

from barnacle_trio import NodeName, open_barnacle
from barnacle_trio._beam.connections import peers, writer
from barnacle_trio._beam.protocol.frames import TICK
from barnacle_trio._core.loop import dials
from barnacle_trio._node import setup
from barnacle_trio._node.monitoring import watchdog
from barnacle_trio._node.monitoring.pauses import PauseGuard
from tests.lab.simulation.discovery import DISCOVERIES
from tests.lab.simulation.network import Network, Socket
from tests.lab.simulation.pauses import open_pauses
from tests.support.witness import Witness

# With a mock clock, `conftest.py` disables these.
WATCHDOG_THRESHOLDS = {
    name: getattr(watchdog, name) for name in ("BLOCKED_THRESHOLD", "SUSPENDED_THRESHOLD")
}

CURRENT_HOST = ContextVar("host", default="")


class Process:
    """One run of a program, with its ``node`` and its ``barnacle``.

    ``pause`` is ``"frozen"``, ``"blocked"`` or None.
    """

    def __init__(self, cluster, host, listed_at):
        self.cluster = cluster
        self.host = host
        self.name = NodeName(f"{host}@memory")
        self.listed_at = listed_at
        self.started_at = trio.current_time()
        self.ended_at = math.inf
        self.is_leaving = self.is_draining = False
        self.is_hidden = False
        self.pause = None
        self.node = self.barnacle = self.nursery = self._root_task = None
        self._exited = trio.Event()

    def __repr__(self):
        return f"<process on {self.host}>"

    @property
    def is_alive(self):
        return self.ended_at == math.inf

    async def _run(self, program, options, *, task_status):
        cluster = self.cluster
        self._root_task = trio.lowlevel.current_task()
        CURRENT_HOST.set(self.host)
        self.is_hidden = options.get("hidden", False)
        strategy = cluster.discovery(cluster, self)
        async with (
            cluster.network.open_node(self.name, **options) as self.node,
            open_barnacle(strategy, self.node, **cluster.barnacle_options) as self.barnacle,
            trio.open_nursery() as self.nursery,
        ):
            if program is not None:
                self.nursery.start_soon(program, self)
            task_status.started()
            await trio.sleep_forever()

        self.ended_at = min(self.ended_at, trio.current_time())
        self._exited.set()

    def start_soon(self, function, *arguments):
        """Start a task that belongs to this process, so that it is paused and killed with it."""
        self.nursery.start_soon(function, *arguments)

    async def drain(self, grace=10):
        """Leave as after SIGTERM, and wait until the process has exited."""

        async def drain_and_exit():
            await self.barnacle.drain(grace)
            self.nursery.cancel_scope.cancel()

        self.cluster.registrations.pop(self.name, None)
        self.listed_at = math.inf
        self.is_leaving = self.is_draining = True
        self.start_soon(drain_and_exit)
        await self._exited.wait()

    async def close(self):
        """End the program without a drain, and wait until the process has exited."""
        self.is_leaving = True
        self.nursery.cancel_scope.cancel()
        await self._exited.wait()

    def kill(self):
        """End as after SIGKILL: no more code runs, the sockets close, and dials are refused."""
        self._end(powers_off=False)

    def vanish(self):
        """End as when the host loses power: peers get no packet from it any more."""
        self._end(powers_off=True)

    def _end(self, *, powers_off):
        self.ended_at = trio.current_time()
        self.cluster.pauses.pause(self._root_task)
        self.cluster.network.end_process(self.name, powers_off=powers_off)
        self.cluster.witness.record_death(self.name)
        self._exited.set()

    async def freeze(self, seconds):
        """Stop all threads for a while, as SIGSTOP or a C function that holds the GIL does."""
        with self.cluster.witness.frozen(self.name):
            await self._pause_for(seconds, "frozen")

    async def block(self, seconds):
        """Block the event loop for a while. The watchdog's thread keeps sending ticks."""
        await self._pause_for(seconds, "blocked")

    async def _pause_for(self, seconds, how):
        assert self.pause is None, f"{self} is {self.pause} already"
        self.pause = how
        self.cluster.pauses.pause(self._root_task)
        try:
            await trio.sleep(seconds)
        finally:
            self.pause = None
            if self.is_alive:
                self.cluster.pauses.resume(self._root_task)
                if self.node is not None and not self.node._runtime.phase.is_closed:
                    self._root_task.context.copy().run(self.node._runtime.pauses.after_io_wait, 0)


class Simulation:
    """A simulated cluster. Use `open_simulation` to create one."""

    def __init__(self, nursery, pauses, *, program, discovery, seed, barnacle, node_options):
        self.nursery = nursery
        self.pauses = pauses
        self.program = program
        self.discovery = DISCOVERIES.get(discovery, discovery)
        self.barnacle_options = barnacle or {}
        self.node_options = node_options
        self.network = Network(nursery, random.Random(seed))
        self.witness = Witness(trio.current_time)
        self.hosts = []  # The static list of nodes. `start` adds to it.
        self.processes = {}  # The latest one of each host.
        self.all_processes = []
        self.registrations = {}  # When each node has last reached the registry.

    def __getitem__(self, host):
        return self.processes[host]

    @property
    def living(self):
        return [process for process in self.processes.values() if process.is_alive]

    async def start(self, *hosts, program=None, listed_after=0.0, **node_options):
        """Start a process on each host, or restart it. This does not wait for connections.

        ``listed_after`` is the seconds until a registry or gossip lists the nodes. The other
        arguments override those of `open_simulation`.
        """
        for host in hosts:
            assert host not in self.processes or not self[host].is_alive, f"{host} is running"
            if host not in self.hosts:
                self.hosts.append(host)
            self.network.power_on(host)
            self.processes[host] = Process(self, host, trio.current_time() + listed_after)
            self.all_processes.append(self[host])

        options = self.node_options | node_options
        for host in hosts:
            await self.nursery.start(self[host]._run, program or self.program, options)

    async def _run_watchdog(self):
        """Do the work of each process's watchdog thread, on the mock clock."""
        while True:
            await trio.sleep(watchdog.CHECK_INTERVAL)
            for process in self.living:
                if process.node is not None and process.pause != "frozen":
                    process.node._runtime.view.loop_monitor.send_ticks(trio.current_time())


@contextmanager
def _as_separate_processes():
    """Replace what the nodes of one process share, and move their watchdogs to the mock clock."""

    def tick_from_thread(self, _write):
        if not self._closed:
            self._stream.send_nowait(TICK)

    clock = trio.lowlevel.current_clock()
    assert isinstance(clock, MockClock), "a simulation needs a mock clock: add autojump_clock"
    real_clock = SimpleNamespace(now=clock.current_time)
    never_set = SimpleNamespace(get=lambda default: default, set=lambda _value: None)
    with ExitStack() as stack:
        for replacement in (
            patch.object(peers, "_sleep_on_shared_timer", trio.sleep_until),
            patch.object(peers, "seconds_since_packet", Socket.seconds_since_packet),
            # An instrument would also run during a pause, so `_pause_for` calls it instead.
            patch.object(PauseGuard, "_hook", lambda _self: None),
            patch.object(dials, "_throttle", never_set),
            patch.object(setup, "watch_loop", nullcontext),
            patch.object(writer.Writer, "tick_from_thread", tick_from_thread),
            patch.multiple(watchdog, RealClock=real_clock, **WATCHDOG_THRESHOLDS),
        ):
            stack.enter_context(replacement)
        yield


@asynccontextmanager
async def open_simulation(
    program=None, hosts=(), *, discovery="static", seed=0, barnacle=None, **node_options
):
    """Run a simulated cluster until the block ends.

    Args:
      program: an async function that each `Process` calls with itself.
      hosts: the hosts on which to start a process, such as ``"abc"``.
      discovery: a key of `DISCOVERIES`, or a function like its values.
      seed: decides the latencies, and which packets are lost.
      barnacle: the options of `open_barnacle`.
      node_options: the options of `MemoryNetwork.open_node`.
    """
    with _as_separate_processes():
        async with trio.open_nursery() as nursery:
            with open_pauses() as pauses:
                cluster = Simulation(
                    nursery,
                    pauses,
                    program=program,
                    discovery=discovery,
                    seed=seed,
                    barnacle=barnacle,
                    node_options=node_options,
                )
                nursery.start_soon(cluster._run_watchdog)
                await cluster.start(*hosts)
                try:
                    yield cluster
                finally:
                    cluster.witness.close()
                    nursery.cancel_scope.cancel()
