"""Diagnostics for a network that drops large packets, and for an unreachable port mapper."""

import pytest

from barnacle_trio import open_node
from barnacle_trio.epmd import Epmd
from tests.lab.network import open_lan
from tests.support.beam import COOKIE
from tests.support.cluster_lab import fork_program
from tests.support.epmd_lab import real_epmd
from tests.support.platforms import needs_loopback_addresses
from tests.support.process import run_program, until

pytestmark = pytest.mark.real_time


@pytest.mark.needs_hosts
@pytest.mark.slow
async def test_mtu_black_hole_is_diagnosed():
    def node(host, peer_host, **options):
        spec = {
            "name": f"n@{host.address}",
            "cookie": COOKIE,
            "discover": [f"n@{peer_host.address}"],
        }
        return fork_program({**spec, "barnacle": {}, **options}, network=host.network)

    with open_lan("ab") as lan:
        a, b = lan.hosts.values()
        async with node(a, b, chatter=2000) as sender, node(b, a) as receiver:
            await receiver.wait_nodes(sender.name)
            with lan.shrink(600, "a", "b"):
                await sender.wait(lambda: "messages to it do not arrive" in sender.err)
                ping = a.command("barnacle", "ping", receiver.name, "--cookie", COOKIE)
                async with run_program(*ping) as pinging:
                    await pinging.wait(lambda: "drops large packets" in pinging.err)


@needs_loopback_addresses
async def test_unreachable_epmd_is_diagnosed(caplog, port):
    async with (
        real_epmd(port, "-address", "127.0.0.1"),
        open_node("found@127.0.0.1", cookie=COOKIE, epmd=Epmd(port=port)),
        open_node("hidden@127.0.0.9", cookie=COOKIE, epmd=Epmd(port=port)),
    ):
        await until(
            lambda: "hidden@127.0.0.9 is running, but other nodes cannot find it" in caplog.text
        )
    assert "found@127.0.0.1 is running" not in caplog.text
    advice = "stop this machine's nodes first, then restart it as `barnacle epmd --address IP`"
    assert advice in caplog.text
