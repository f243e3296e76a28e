"""Checks the contract that every strategy must meet, against real servers."""

import gc
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

import pytest
import trio
from trio.testing import assert_checkpoints

from barnacle_trio import Atom, strategies
from barnacle_trio._core.strategy import TRANSPORT
from barnacle_trio.epmd import open_registration
from barnacle_trio.testing import FakeTransport, check_strategy
from tests.support.checkpoints import cancel_at_every_checkpoint
from tests.support.dns_server import open_dns_server, resolver_for
from tests.support.epmd_lab import real_epmd
from tests.support.gossip_lab import fast_gossip, open_gossip_nodes
from tests.support.kube_fake import open_fake_kube_process
from tests.support.platforms import LINUX, LOOPBACK_ADDRESSES, WINDOWS
from tests.support.ports import free_port
from tests.support.process import WAIT_TIMEOUT, until
from tests.support.scale import count_descriptors, count_open_sockets
from tests.support.strategies import LOCAL, ask, serving

pytestmark = pytest.mark.real_time

FEW = ["10.0.0.1", "10.0.0.2", "fd00::1"]
RECORDS = {
    "few.test": FEW,
    "many.test": [f"10.0.1.{index}" for index in range(1, 101)],
    "here.test": ["127.0.0.1"],
    "my-app.internal": ["fdaa::3", "fdaa:0:1::4"],
    "web.default.svc.cluster.local": FEW,
}


class Lab:
    """Starts only the servers that one strategy needs in order to find nodes.

    ``interval`` is the number of seconds between announcements, for strategies that send them.
    """

    def __init__(self, folder):
        self.folder = folder
        self.interval = 0.8
        self.resolver = None
        self.dsn = None
        self.port = None

    async def start(self, stack, needed, epmd_port, request):
        enter = stack.enter_async_context
        if "dns" in needed:
            server = await enter(open_dns_server())
            await server.set_targets("srv.x.svc.test", "pod-0.test", "pod-1.test")
            for name, addresses in RECORDS.items():
                await server.set_records(name, *addresses)
            self.resolver = resolver_for(server.port)
            self.resolver.timeout = WAIT_TIMEOUT
        if "epmd" in needed:
            await enter(real_epmd(epmd_port))
            await enter(open_registration("other", 4000))
        if "kubernetes" in needed:
            await enter(open_fake_kube_process(self.folder, *FEW))
        if "postgres" in needed:
            server = request.getfixturevalue("database_of_worker")
            await server.ensure_running()
            self.dsn = server.dsn()
            self.interval = 2.0  # A query listens this long, so the server may stall briefly.
            other = await enter(serving(strategies.postgres(self.dsn, interval=0.05), "b@10.0.0.9"))
            await other.names()
        if "gossip" in needed:
            self.port = free_port()
            await enter(open_gossip_nodes(self.port, "other@127.0.0.1"))


class Asking(FakeTransport):
    """A transport whose peers know one additional node."""

    async def rpc(self, _node, *_function):
        await trio.lowlevel.checkpoint()
        return [Atom("c@10.0.0.3")]


def few(lab):
    return strategies.dns("few.test", resolver=lab.resolver)


def in_file(lab, name, text):
    (lab.folder / name).write_text(text)
    return lab.folder / name


HOSTS = "".join(f"'{address}'.\n" for address in LOOPBACK_ADDRESSES)
NODES = ["a@10.0.0.1", "b@10.0.0.2"]
STRATEGIES = {
    "dns": ("dns", lambda make, lab: make("few.test", resolver=lab.resolver)),
    "dns-ask": (
        "dns epmd",
        lambda make, lab: make("here.test", basename=strategies.ASK, resolver=lab.resolver),
    ),
    "dns-over-tcp": ("dns", lambda make, lab: make("many.test", resolver=lab.resolver)),
    "configured": ("", lambda make, _lab: make(f"epmd:{','.join(NODES)}")),
    "dns_srv": ("dns", lambda make, lab: make("srv.x.svc.test", resolver=lab.resolver)),
    "epmd": ("", lambda make, _lab: make(NODES)),
    "erlang_hosts": ("epmd", lambda make, lab: make(in_file(lab, "hosts.erlang", HOSTS))),
    "fallback": ("dns", lambda make, lab: make(few(lab), strategies.local_epmd())),
    "fly": ("dns", lambda make, lab: make("my-app", basename="a", resolver=lab.resolver)),
    "gossip": ("gossip", lambda _make, lab: fast_gossip(lab.port, interval=(0.01, lab.interval))),
    "kubernetes": (
        "kubernetes",
        lambda make, lab: make("app=my-app", lookup="pods", kubeconfig=lab.folder / "kubeconfig"),
    ),
    "kubernetes_dns": ("dns", lambda make, lab: make("web", "default", resolver=lab.resolver)),
    "kubernetes_dns_srv": (
        "dns",
        lambda make, lab: make("srv", "x", cluster_domain="test", resolver=lab.resolver),
    ),
    "local_epmd": ("epmd", lambda make, _lab: make()),
    "merge": (
        "dns epmd",
        lambda make, lab: make(few(lab), strategies.local_epmd(), strategies.epmd(NODES)),
    ),
    "node_file": ("", lambda make, lab: make(in_file(lab, "nodes.txt", "\n".join(NODES)))),
    "only": ("dns", lambda make, lab: make(few(lab), "*@10.*")),
    "peers_of": ("", lambda make, _lab: make(NODES)),
    "postgres": ("postgres", lambda make, lab: make(lab.dsn, interval=lab.interval)),
    "remember": ("dns", lambda make, lab: make(few(lab), lab.folder / "nodes.json")),
    "rename": ("dns", lambda make, lab: make(few(lab), str.upper)),
}
"""What each one asks, and how it is made."""


def test_all_strategies_are_covered():
    covered = {name.partition("-")[0] for name in STRATEGIES} | {"ASK"}
    assert covered == set(strategies.__all__), "add each new strategy to STRATEGIES"


@pytest.mark.parametrize("name", STRATEGIES)
async def test_strategy_contract(name, tmp_path, epmd_port, request, steady_clock):
    needed, configure = STRATEGIES[name]
    make = partial(configure, getattr(strategies, name.partition("-")[0]))
    TRANSPORT.set(Asking(reachable=NODES))
    async with AsyncExitStack() as stack:
        lab = Lab(tmp_path)
        await lab.start(stack, needed, epmd_port, request)
        strategy = make(lab)
        assert " at 0x" not in repr(strategy), "give it a label for logs, with FunctionStrategy"
        assert hasattr(strategy, "factory"), "decorate the function that makes it with @picklable"
        assert "\n" not in repr(strategy)
        await check_answers(strategy)
        lab.interval = 0.05  # This keeps the many cancellation runs fast.
        hasty = make(lab)
        assert (await check_strategy(hasty, LOCAL)).kind != "failed"
        with assert_checkpoints():
            await hasty(LOCAL)
        await check_cancelled_anywhere(hasty)


async def check_answers(strategy):
    """Check that concurrent and repeated calls all return complete answers."""
    answers = []

    async def note_answer():
        answers.append(await ask(strategy))

    async with trio.open_nursery() as nursery:
        for _ in range(5):
            nursery.start_soon(note_answer)
    await note_answer()
    for answer in answers:
        assert answer.kind == "complete"
        assert answer.nodes == answers[0].nodes != set()
        assert not answer.rejected


def _open_files():
    if LINUX:
        return {entry.name for entry in Path("/proc/self/fd").iterdir()}

    # The handle count of Windows includes threads, so only the sockets are compared there.
    return count_open_sockets() if WINDOWS else count_descriptors()


async def check_cancelled_anywhere(strategy):
    """Check that cancellation leaks nothing. Call the strategy first, to open cached resources."""
    gc.collect()
    tasks = trio.lowlevel.current_statistics().tasks_living
    before = _open_files()

    async def ask_once():
        with trio.fail_after(10):
            await strategy(LOCAL)

    async def check():
        gc.collect()  # A leaked resource would warn here, and warnings are errors.
        # An abandoned thread closes its files a moment later. Some may be included in `before`.
        # A test's own server would count too, so it has to run in another process.
        await until(lambda: _open_files() <= before)
        assert trio.lowlevel.current_statistics().tasks_living == tasks

    assert await cancel_at_every_checkpoint(ask_once, check, children=True) > 0
