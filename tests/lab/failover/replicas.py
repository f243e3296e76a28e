"""Starts the real nodes of a failover, and reports their lines to a witness."""

import signal
import sys
import time
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

import trio

from tests.compatibility.releases import environment
from tests.lab.cluster import COOKIE
from tests.lab.network import open_lan
from tests.support.elixir import elixir_environment
from tests.support.process import Program, run_program, until
from tests.support.tls_lab import Lab
from tests.support.witness import Witness

RESOURCES = ("lock", "singleton")
START_TIMEOUT = 120  # seconds

# It dials its peers as libcluster does, and contends for the lock once it has read a line.
ELIXIR = r"""
peers = Enum.map(System.argv(), &String.to_atom/1)
report = fn what -> IO.puts("#{what} #{:os.perf_counter(:nanosecond) / 1.0e9}") end
for peer <- peers do
  spawn(fn -> for _ <- Stream.interval(5000), do: Node.connect(peer) end)
end
Enum.find(Stream.interval(100), fn _ -> length(Node.list()) == length(peers) end)
report.("ready node")

IO.gets("")
:global.trans({:ledger, self()}, fn ->
  report.("begins lock")
  Process.sleep(:infinity)
end)
"""


class Setup(NamedTuple):
    """The hosts of a cluster. Without Elixir, the Python nodes store the global names."""

    python: str
    elixir: str = ""
    library: str = "trio"
    tls: bool = False
    discovery: str = "epmd"


class Replica(Program):
    def __init__(self, host, witness, process):
        super().__init__(process)
        self._host = host
        self._witness = witness

    def _on_output(self):
        for line in self.unread_lines:
            match line.split():
                case ["begins", resource, at]:
                    self._witness.record_begin(self._host, resource, float(at))
                case ["ends", resource, at]:
                    self._witness.record_cancellation(self._host, resource, float(at))
        self.unread_lines.clear()
        super()._on_output()

    async def ready(self):
        await self.wait(lambda: "ready node" in self.out, START_TIMEOUT)


class Replicas:
    """A cluster in which ``a`` owns the lock and the singleton, and all other nodes want them."""

    def __init__(self, setup, lan):
        self.setup = setup
        self.hosts = setup.python + setup.elixir
        self.lan = lan
        self.witness = Witness(time.monotonic)
        self.programs = {}

    def send_signal(self, host, number):
        self.programs[host].process.send_signal(number)

    def kill(self, host):
        self.send_signal(host, signal.SIGKILL)
        self.witness.record_death(host)

    def _command(self, host, package_root, tls):
        """Return the command line and the environment of a host's node."""
        name = f"n@{self.lan[host].address}"
        peers = [f"n@{self.lan[other].address}" for other in self.hosts if other != host]
        if host in self.setup.elixir:
            command = ["elixir", "--name", name, "--cookie", COOKIE, "-e", ELIXIR, "--", *peers]
            return command, elixir_environment(extra=False) | {"ERL_FLAGS": "+S 1:1"}

        role = "guest" if self.setup.elixir else "member"
        program = Path(__file__).with_name("replica.py")
        options = [self.setup.library, role, self.setup.discovery]
        command = [sys.executable, "-P", program, *options, name, *peers]
        variables = environment(package_root) | {"BARNACLE_COOKIE": COOKIE}
        if self.setup.tls:
            for part in ("cert", "key", "ca"):
                variables[f"BARNACLE_TLS_{part.upper()}"] = str(getattr(tls, part))
        return command, variables

    async def _contend(self):
        self.send_signal("a", signal.SIGHUP)
        await until(lambda: all(map(self.witness.owners, RESOURCES)))
        for host in self.setup.python.replace("a", ""):
            self.send_signal(host, signal.SIGHUP)
        for host in self.setup.elixir:
            await self.programs[host].write("contend\n")
        await trio.sleep(2)

    def __str__(self):
        logs = (f"The log of {host}:\n{program.err}" for host, program in self.programs.items())
        return "\n".join([str(self.witness), *logs])


@asynccontextmanager
async def open_replicas(setup, package_root, folder):
    """Start the nodes on hosts of their own. The Python nodes import from ``package_root``."""
    async with AsyncExitStack() as stack:
        lan = stack.enter_context(open_lan(setup.python + setup.elixir))
        replicas = Replicas(setup, lan)
        addresses = [host.address for host in lan.hosts.values()]
        tls = Lab(folder / addresses[0]).options(*addresses) if setup.tls else None

        for host in replicas.hosts:
            command, env = replicas._command(host, package_root, tls)
            kind = partial(Replica, host, replicas.witness)
            program = run_program(*lan[host].command(*command), kind=kind, env=env)
            replicas.programs[host] = await stack.enter_async_context(program)

        for program in replicas.programs.values():
            await program.ready()
        await replicas._contend()
        yield replicas
        replicas.witness.close()
