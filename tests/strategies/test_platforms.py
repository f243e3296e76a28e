"""Checks the table of platforms in docs/guides/strategies.md against a scripted DNS server.

Consul and Nomad are tested with their real servers, in test_real_servers.py.
"""

import random

import dns.rcode
import pytest

from barnacle_trio import open_node, strategies
from barnacle_trio.strategies._dns import system
from tests.support.dns_server import open_scripted_dns, reply
from tests.support.own_name_servers import replace_system_files
from tests.support.recipes import PLATFORMS
from tests.support.strategies import ask, kind_and_hosts

TEN = [f"10.0.0.{number}" for number in range(1, 11)]
TWO = TEN[:2]

# For each platform: a container's search list, and for each name its TTL, the maximum number of
# records in a response, and the addresses.
ZONES = {
    "Amazon ECS with Cloud Map": ("", {"my-app.my-namespace": (60, 8, TEN)}),
    "Docker Compose": ("", {"my-app": (600, 2, TWO)}),
    "Docker Swarm": ("", {"tasks.my-app": (600, 2, TWO), "my-app": (600, 1, ["10.0.9.9"])}),
    "Kubernetes": (
        "shop.svc.cluster.local svc.cluster.local cluster.local",
        {"my-app.shop.svc.cluster.local": (30, 2, TWO)},
    ),
    "Fly.io": ("", {"my-app.internal": (5, 1, ["::1"])}),
    "Tailscale": (
        "tail1a2b.ts.net",
        {
            "web-1.tail1a2b.ts.net": (600, 2, ["100.64.0.1", "fd7a:115c:a1e0::1"]),
            "web-2.tail1a2b.ts.net": (600, 2, ["100.64.0.2", "fd7a:115c:a1e0::2"]),
        },
    ),
}
FOUND = {"Fly.io": ["::1"], "Tailscale": ["100.64.0.1", "100.64.0.2"]}


@pytest.fixture
def container(tmp_path, monkeypatch):
    """Set a platform's variables, and return the path of resolv.conf."""
    monkeypatch.setenv("FLY_APP_NAME", "my-app")
    return replace_system_files(tmp_path, monkeypatch) / "resolv.conf"


def test_all_platforms_are_covered():
    assert {*PLATFORMS} == {*ZONES, "Consul", "Nomad without Consul", "one machine"}


@pytest.mark.parametrize(
    "platform",
    [
        pytest.param(name, marks=pytest.mark.needs_ipv6 if "::1" in FOUND.get(name, ()) else ())
        for name in (*ZONES, "one machine")
    ],
)
async def test_platform_recipe_with_fake_dns(platform, container):
    search, zone = ZONES.get(platform, ("", {}))

    def answer(query, _tcp):
        name = query.question[0].name.to_text(omit_final_dot=True)
        if name not in zone:
            return [reply(query, rcode=dns.rcode.NXDOMAIN)]
        kept, most, addresses = zone[name]
        some = [
            (address, "AAAA" if ":" in address else "A")
            for address in random.sample(addresses, most)
        ]
        return [reply(query, *(f"{name} {kept} IN {kind} {address}" for address, kind in some))]

    container.write_text(
        f"search {search}\nnameserver 127.0.0.1\noptions ndots:{5 if search else 0}\n"
    )
    async with (
        open_scripted_dns(answer) as system.PORT,
        open_node("friend@127.0.0.1", cookie="my_cookie"),
    ):
        names = {name: getattr(strategies, name) for name in strategies.__all__}
        strategy = eval(PLATFORMS[platform], names)  # noqa: S307
        kind, hosts = kind_and_hosts(await ask(strategy))
    assert kind == "complete"
    if len(zone) == 1 and TEN in [addresses for _, _, addresses in zone.values()]:
        assert len(hosts & {*TEN}) == 8
    else:
        assert hosts == {*FOUND.get(platform, ["10.0.0.1"] if platform == "one machine" else TWO)}
