"""Workers that are deployed as in docs/guides/operations.md never hold the same lock."""

import signal
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import yaml

from tests.lab.network import open_lan
from tests.support.beam import unique
from tests.support.cli_lab import barnacle, command, environ, output, serving
from tests.support.pages import blocks
from tests.support.process import ROOT, run_program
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


class Pods:
    """Runs programs on the hosts of a LAN, whose name server is on the host ``dns``."""

    def __init__(self, lan, folder, stack):
        self.lan = lan
        self._folder = folder
        self._stack = stack

    async def start(self, host, *words, **variables):
        secrets = {"BARNACLE_COOKIE": "5f" * 32, "BARNACLE_PAGE_TOKEN": "t" * 32}
        env = environ(PYTHONPATH=str(ROOT), **secrets, **variables)
        # `ip netns exec` gives each program a mount namespace of its own.
        script = 'mount --bind resolv.conf /etc/resolv.conf && exec "$@"'
        line = self.lan[host].command("sh", "-c", script, "sh", *words)
        return await self._stack.enter_async_context(run_program(*line, cwd=self._folder, env=env))

    async def start_dns(self, listed_hosts):
        records = [f"--host-record=shop.test,{self.lan[host].address}" for host in listed_hosts]
        options = ("--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--local=/#/")
        dnsmasq = await self.start("dns", require_program("dnsmasq"), *options, *records)
        await dnsmasq.wait(lambda: "started" in dnsmasq.err)

    async def serve(self, host, *arguments):
        worker = await self.start(host, *command(*arguments), BARNACLE_NAME=self.name(host))
        await worker.line(" serves ")
        return worker

    async def call(self, host, *arguments):
        return await self.start("dns", *command("call", *arguments, "--node", self.name(host)))

    def name(self, host):
        return f"shop@{self.lan[host].address}"


@asynccontextmanager
async def open_pods(folder):
    (folder / "shop.py").write_text(SHOP)
    async with AsyncExitStack() as stack:
        lan = stack.enter_context(open_lan(["dns", "old", "new"]))
        (folder / "resolv.conf").write_text(f"nameserver {lan['dns'].address}\nsearch test\n")
        yield Pods(lan, folder, stack)


@pytest.mark.needs_hosts
async def test_new_pod_respects_the_lock_of_a_deleted_pod(tmp_path):
    [manifest] = (b.text for b in blocks("yaml") if b.page == "docs/guides/operations.md")
    service, deployment = yaml.safe_load_all(manifest)
    [container] = deployment["spec"]["template"]["spec"]["containers"]
    arguments = container["command"][1:]

    async with open_pods(tmp_path) as pods:
        # Neither a pod that drains nor one that starts is ready.
        lists_unready_pods = service["spec"].get("publishNotReadyAddresses")
        await pods.start_dns(["old", "new"] if lists_unready_pods else [])
        old = await pods.serve("old", *arguments)
        billing = await pods.call("old", "bill", "done")
        await old.line("holding")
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
