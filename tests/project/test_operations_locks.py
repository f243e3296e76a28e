"""Workers that are deployed as in docs/guides/operations.md never own the same thing."""

import signal
import sys
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import yaml

from tests.lab.network import open_lan
from tests.support.beam import unique
from tests.support.cli_lab import barnacle, command, environ, output, serving
from tests.support.pages import blocks
from tests.support.process import ROOT, run_program, until
from tests.support.programs import require_program

pytestmark = pytest.mark.slow

SHOP = """
import trio
from barnacle_trio import current_node, remote

@remote
async def bill(until_file: str) -> None:
    async with current_node().lock("invoices"):
        print("holding", flush=True)
        while not await trio.Path(until_file).exists():
            await trio.sleep(0.05)

@remote
async def try_lock() -> bool:
    async with current_node().lock("invoices", wait=False) as is_held:
        return is_held
"""
TENANTS = """
import os
from contextlib import asynccontextmanager
from barnacle_trio import Shards, remote

TENANTS = Shards("tenants", int)

def record(event, key):
    with open("events", "a") as file:
        print(event, key, os.environ["BARNACLE_NAME"], file=file)

@asynccontextmanager
async def open_tenant(key):
    record("opens", key)
    try:
        yield
    finally:
        record("closes", key)

tenants = TENANTS.implement(open_tenant, keys=range(40))

@remote(shards=TENANTS)
async def visit(key: int) -> None:
    pass
"""
# Kubernetes' own add-on has the same TTL and the same cache.
COREFILE = "test {\n file zone {\n  reload 100ms\n }\n cache 30\n}\n"
ZONE = "$ORIGIN test.\n$TTL 30\n@ SOA ns hostmaster {serial} 7200 1800 86400 30\n"
CACHE_TIMEOUT = 90  # seconds, for the cache and a busy machine


class Pods:
    """Runs programs on the hosts of a LAN, whose name server is on the host ``dns``."""

    def __init__(self, lan, folder, stack):
        self.lan = lan
        self._folder = folder
        self._stack = stack
        self._serial = 0

    async def start(self, host, *words, **variables):
        secrets = {"BARNACLE_COOKIE": "5f" * 32, "BARNACLE_PAGE_TOKEN": "t" * 32}
        env = environ(PYTHONPATH=str(ROOT), **secrets, **variables)
        # `ip netns exec` gives each program a mount namespace of its own.
        script = 'mount --bind resolv.conf /etc/resolv.conf && exec "$@"'
        line = self.lan[host].command("sh", "-c", script, "sh", *words)
        return await self._stack.enter_async_context(run_program(*line, cwd=self._folder, env=env))

    async def start_dns(self, listed_hosts):
        (self._folder / "Corefile").write_text(COREFILE)
        self.publish(listed_hosts)
        coredns = await self.start("dns", require_program("coredns"))
        await coredns.line("CoreDNS-")

    def publish(self, hosts):
        """Make these the pods of the service. The cache keeps its answer for up to 30 s."""
        self._serial += 1
        records = "".join(f"shop A {self.lan[host].address}\n" for host in hosts)
        (self._folder / "zone.new").write_text(ZONE.format(serial=self._serial) + records)
        (self._folder / "zone.new").replace(self._folder / "zone")

    async def serve(self, host, *arguments):
        worker = await self.start(host, *command(*arguments), BARNACLE_NAME=self.name(host))
        await worker.line(" serves ")
        return worker

    async def call(self, host, *arguments):
        return await self.start("dns", *command("call", *arguments, "--node", self.name(host)))

    def name(self, host):
        return f"shop@{self.lan[host].address}"


@asynccontextmanager
async def open_pods(folder, hosts=("old", "new"), module=SHOP):
    (folder / "shop.py").write_text(module)
    async with AsyncExitStack() as stack:
        lan = stack.enter_context(open_lan(["dns", *hosts]))
        (folder / "resolv.conf").write_text(f"nameserver {lan['dns'].address}\nsearch test\n")
        yield Pods(lan, folder, stack)


def read_manifest():
    """Return the arguments of ``barnacle``, and whether the service lists unready pods."""
    [manifest] = (b.text for b in blocks("yaml") if b.page == "docs/guides/operations.md")
    service, deployment = yaml.safe_load_all(manifest)
    [container] = deployment["spec"]["template"]["spec"]["containers"]
    return container["command"][1:], service["spec"].get("publishNotReadyAddresses")


def read_owners(folder):
    """Return the nodes on which a key is open, and check that no key was ever open twice."""
    owners = {}
    for event, key, node in map(str.split, (folder / "events").read_text().splitlines()):
        if event == "opens":
            assert owners.setdefault(key, node) == node, f"{node} has opened the open key {key}"
        else:
            del owners[key]
    return set(owners.values()) if len(owners) == 40 else None


@pytest.mark.needs_hosts
async def test_keys_have_one_owner_through_a_cold_start_and_a_rollout(tmp_path):
    """The rollout ignores ``minReadySeconds``, so the cache lists no new pod while it lasts."""
    arguments, _ = read_manifest()
    (tmp_path / "events").touch()

    async def settle():
        await until(lambda: read_owners(tmp_path) == set(map(pods.name, workers)), CACHE_TIMEOUT)

    async with open_pods(tmp_path, "abcxyz", TENANTS) as pods:
        await pods.start_dns([])
        look_up = "import socket; socket.gethostbyname('shop')"
        await (await pods.start("dns", sys.executable, "-c", look_up)).end(None)  # fills the cache
        pods.publish("abc")
        workers = {host: await pods.serve(host, *arguments) for host in "abc"}
        await settle()

        for old, new in zip("abc", "xyz", strict=True):
            pods.publish([*workers, new])
            workers[new] = await pods.serve(new, *arguments)
            workers[old].process.send_signal(signal.SIGTERM)
            assert (await workers.pop(old).end(None)).code == 0
            pods.publish(workers)
        await settle()


@pytest.mark.needs_hosts
async def test_new_pod_respects_the_lock_of_a_deleted_pod(tmp_path):
    arguments, lists_unready_pods = read_manifest()
    hosts = ["first", "old", "new"]

    async with open_pods(tmp_path, hosts) as pods:
        # Neither a pod that drains nor one that starts is ready.
        await pods.start_dns(hosts if lists_unready_pods else [])
        first = await pods.serve("first", *arguments)  # Alone, a pod waits 36 s for its first lock.
        old = await pods.serve("old", *arguments)
        billing = await pods.call("old", "bill", "done")
        await old.line("holding")
        first.process.send_signal(signal.SIGTERM)
        await first.end(None)
        old.process.send_signal(signal.SIGTERM)
        await old.line("leaving")

        await pods.serve("new", *arguments)
        assert (await (await pods.call("new", "try_lock")).end(None)).out == "false\n"
        (tmp_path / "done").touch()
        assert (await billing.end(None)).code == (await old.end(None)).code == 0
        assert (await (await pods.call("new", "try_lock")).end(None)).out == "true\n"


@pytest.mark.needs_hosts
async def test_worker_needs_an_explicit_strategy_for_locks(tmp_path):
    async with open_pods(tmp_path) as pods:
        await pods.serve("old", "serve", "shop")
        refused = await (await pods.call("old", "try_lock")).end(None)
        assert refused.code == 1
        assert "--strategy local-epmd" in refused.err

        await pods.serve("new", "serve", "shop", "--strategy", "local-epmd")
        assert (await (await pods.call("new", "try_lock")).end(None)).out == "true\n"


async def test_worker_on_loopback_needs_no_strategy_for_locks(tmp_path):
    (tmp_path / "shop.py").write_text(SHOP)
    async with serving("shop", "--name", unique("shop", "localhost"), cwd=tmp_path) as worker:
        assert await output("call", "try_lock", "--node", worker.name) == "true\n"


@pytest.mark.parametrize(("flags", "code"), [((), 1), (("--allow-minority",), 0)])
async def test_worker_without_its_cluster_locks_only_with_allow_minority(tmp_path, flags, code):
    (tmp_path / "shop.py").write_text(SHOP)
    async with serving("shop", "--strategy", "node-file:missing", *flags, cwd=tmp_path) as worker:
        assert (await barnacle("call", "try_lock", "--node", worker.name)).code == code
