"""Tests for `fly`. Fly.io's DNS cannot run here, so dnsmasq serves the same names."""

import ast
import os
import re
import runpy
import signal
import tomllib

import pytest
from dns.rcode import SERVFAIL
from dns.rdatatype import TXT

from barnacle_trio import ASK, ConfigurationError, fly
from barnacle_trio.strategies._dns import system
from tests.support.beam import COOKIE, open_beam
from tests.support.dns_server import open_dns_server, open_scripted_dns, reply, resolver_for
from tests.support.epmd_lab import own_epmd, registered
from tests.support.own_name_servers import replace_system_files
from tests.support.process import ROOT, until
from tests.support.strategies import ask, kind_and_hosts, kind_and_nodes

OURS = "fdaa:0:1:a7b:7d:f066:b83b:2"
THEIRS = "fdaa:0:1:a7b:1::2"
MORE = "fdaa:0:1:a7b:0:1:2:3"
SHOP = "fdaa:0:1:a7b:2::2"
VMS = "683d314fdd4d68 ams,568323e9b54dd8 lhr,148ed193b95948 ams"
FOLDER = ROOT / "examples" / "fly_io"


@pytest.fixture(autouse=True)
def machine(monkeypatch):
    """Set the environment variables that Fly.io sets on each machine."""
    monkeypatch.setenv("FLY_APP_NAME", "my-snake")
    monkeypatch.setenv("FLY_PRIVATE_IP", OURS)
    monkeypatch.setenv("FLY_REGION", "ams")
    monkeypatch.setenv("FLY_MACHINE_ID", "683d314fdd4d68")


@pytest.fixture
async def server():
    async with open_dns_server() as server:
        await server.set_lines(f'txt-record=vms.my-snake.internal,"{VMS}"')
        for name, *addresses in (
            ("my-snake", OURS, THEIRS, MORE),
            ("ams.my-snake", OURS, MORE),
            ("lhr.my-snake", THEIRS),
            ("my-shop", SHOP),
        ):
            await server.set_records(f"{name}.internal", *addresses)
        yield server


@pytest.fixture
def found(server):
    """Return the hosts of the nodes that are found with a fixed base name."""

    async def found(*apps, basename="x", **options):
        resolver = resolver_for(server.port)
        answer = await ask(fly(*apps, basename=basename, resolver=resolver, **options))
        return kind_and_hosts(answer)

    return found


async def test_default_app_and_region_filter(found):
    assert await found() == ("complete", {OURS, THEIRS, MORE})
    for region, hosts in (
        ("ams", {OURS, MORE}),
        ("here", {OURS, MORE}),
        (["here", "ams"], {OURS, MORE}),
        (["lhr"], {THEIRS}),
        (["ams", "lhr"], {OURS, MORE, THEIRS}),
        # A region without machines is not a failure.
        (["lhr", "syd"], {THEIRS}),
        ("syd", set()),
    ):
        assert await found(region=region) == ("complete", hosts)


async def test_multiple_apps(found, server):
    assert await found(["my-shop", "my-snake"]) == ("complete", {OURS, THEIRS, MORE, SHOP})
    answer = await ask(fly(["my-shop", "tpyo"], basename="x", resolver=resolver_for(server.port)))
    assert kind_and_nodes(answer) == ("partial", {f"x@{SHOP}"})
    assert "tpyo.internal.: no such name" in str(answer.error)


async def test_missing_region_without_list_fails(server):
    strategy = fly(region=["lhr", "syd"], basename="x", resolver=resolver_for(server.port))
    for machines in (None, f"{VMS},1 syd", f"{VMS},nonsense"):
        lines = [f'txt-record=vms.my-snake.internal,"{machines}"'] if machines else []
        await server.set_lines(*lines)
        answer = await ask(strategy)
        assert kind_and_hosts(answer) == ("partial", {THEIRS})
        assert str(answer.error) == "syd.my-snake.internal.: no such name"


async def test_region_query_error_fails():
    def script(query, _tcp):
        if query.question[0].rdtype == TXT:
            return [reply(query, f'vms.my-snake.internal 60 IN TXT "{VMS}"')]
        return [reply(query, rcode=SERVFAIL)]

    async with open_scripted_dns(script) as port:
        answer = await ask(fly(region="syd", basename="x", resolver=resolver_for(port)))
    assert "SERVFAIL" in str(answer.error)


async def test_server_down_fails(server):
    await server.stop()
    for how in ({}, {"region": "ams"}, {"host": "machine"}):
        strategy = fly(resolver=resolver_for(server.port), timeout=0.2, **how)
        assert (await ask(strategy)).kind == "failed"


LONG = ",".join(f"{number:014x} ams" for number in range(40))


@pytest.mark.parametrize(
    ("texts", "region", "machines"),
    [
        (f'"{VMS}"', None, ["683d314fdd4d68", "568323e9b54dd8", "148ed193b95948"]),
        (f'"{VMS}"', "here", ["683d314fdd4d68", "148ed193b95948"]),
        (f'"{VMS}"', "syd", []),
        # Extra spaces and commas are allowed.
        ('"a1 ams, b2 lhr ,"', None, ["a1", "b2"]),
        ('"a1 ams","",",b2 lhr"', None, ["a1", "b2"]),
        ('"a1\tams,b2  lhr,a1 ams"', None, ["a1", "b2"]),
        # A long list is split at arbitrary positions into strings of at most 255 bytes.
        (
            ",".join(f'"{LONG[at : at + 255]}"' for at in range(0, len(LONG), 255)),
            None,
            [f"{number:014x}" for number in range(40)],
        ),
    ],
)
async def test_machine_host_names(server, found, texts, region, machines):
    await server.set_lines(f"txt-record=vms.my-snake.internal,{texts}")
    hosts = {f"{machine}.vm.my-snake.internal" for machine in machines}
    assert await found(host="machine", region=region) == ("complete", hosts)


async def test_invalid_entries_are_logged_once(server, caplog):
    text = "683d314fdd4d68 ams,nonsense,a@b ams,.. ams,,148ed193b95948 amsterdam"
    await server.set_lines(f'txt-record=vms.my-snake.internal,"{text}"')
    strategy = fly(host="machine", basename="x", resolver=resolver_for(server.port))
    for _ in range(2):
        answer = await ask(strategy)
        assert kind_and_hosts(answer) == ("complete", {"683d314fdd4d68.vm.my-snake.internal"})
    assert [record.getMessage() for record in caplog.records] == [
        "fly('my-snake'): skipped 4 of the results as unusable: "
        "'.. ams', '148ed193b95948 amsterdam', 'a@b ams', 'nonsense'"
    ]


@pytest.mark.parametrize("local", [f"my_snake@{OURS}", "my_snake@fly-local-6pn"])
@pytest.mark.needs_ipv6
async def test_port_mappers_are_queried(server, epmd_port, local, monkeypatch):
    """This uses loopback, the only address that the test machine is sure to have."""
    monkeypatch.setenv("FLY_PRIVATE_IP", "::1")
    await server.set_records("my-snake.internal", "::1")
    strategy = fly(resolver=resolver_for(server.port))
    async with own_epmd(), registered("my_snake", "my-shop-01JAB3"):
        assert kind_and_nodes(await ask(strategy, local)) == ("complete", {"my-shop-01JAB3@::1"})


@pytest.mark.parametrize(
    ("variable", "value", "options", "match"),
    [
        ("FLY_APP_NAME", "", {}, "FLY_APP_NAME is not set"),
        ("FLY_APP_NAME", "not an app", {}, "FLY_APP_NAME is not a valid app name"),
        ("FLY_REGION", "", {"region": "here"}, "FLY_REGION is not set"),
        ("FLY_PRIVATE_IP", "nonsense", {}, "FLY_PRIVATE_IP"),
    ],
)
def test_invalid_environment(variable, value, options, match, monkeypatch):
    monkeypatch.setenv(variable, value)
    if variable != "FLY_PRIVATE_IP":
        fly("my-snake", region="ams")
    with pytest.raises(ConfigurationError, match=match):
        fly(**options)


@pytest.mark.parametrize(
    ("option", "value"),
    [
        *(("app", wrong) for wrong in ("", [], "my app", "a.b", "-a", "A", "a@b", b"a", 7)),
        ("app", "x" * 64),
        *(("region", wrong) for wrong in ("", [], "Ams", "amst", ["ams", "x"])),
        ("host", "name"),
    ],
)
def test_invalid_option(option, value):
    with pytest.raises(ConfigurationError, match=option):
        fly(**{option: value})


def test_repr():
    assert repr(fly()) == "fly('my-snake')"
    assert repr(fly(["a", "b"], basename=ASK)) == "fly('a', 'b')"
    assert repr(fly("a", region=["here", "lhr"])) == "fly('a', region=['ams', 'lhr'])"


@pytest.mark.slow
@pytest.mark.needs_ipv6
@pytest.mark.parametrize("apps", [["renamed"], ["my-snake", "my-gleam-app"]], ids=",".join)
async def test_example_finds_peers(apps, erlang, server, nursery, tmp_path, monkeypatch):
    """All machines use loopback, the only address that the test machine is sure to have."""
    settings = (FOLDER / "fly.toml").read_text()
    if len(apps) > 1:
        settings = settings.replace("# CLUSTER_APPS", "CLUSTER_APPS")
    from_fly = {"FLY_APP_NAME": apps[0], "FLY_PRIVATE_IP": "::1", "RELEASE_COOKIE": COOKIE}
    for variable, value in (tomllib.loads(settings)["env"] | from_fly).items():
        monkeypatch.setenv(variable, value)
    replace_system_files(tmp_path, monkeypatch)
    monkeypatch.setattr(system, "PORT", server.port)
    for app in apps:
        await server.set_records(f"{app}.internal", "::1")
    lines = []

    def note(*words, **_options):
        lines.append(" ".join(map(str, words)))

    nursery.start_soon(runpy.run_path(str(FOLDER / "main.py"), {"print": note})["main"])
    await until(lambda: lines)
    assert lines == [f"{apps[0]}@::1 looks for {fly(apps)!r}"]
    for image in (1, 2):
        shop = f"{apps[-1]}-01JAB{image}@::1"
        async with open_beam(erlang, shop, cookie=COOKIE, flags=("-proto_dist", "inet6_tcp")):
            await until(lambda shop=shop: lines[-1] == f"up: {shop}")
        await until(lambda shop=shop: lines[-1] == f"down: {shop} (lost)")
    os.kill(os.getpid(), signal.SIGTERM)
    await until(lambda: lines[-1] == "left")
    assert len(lines) == 6


def test_example_files_are_consistent():
    settings = tomllib.loads((FOLDER / "fly.toml").read_text())
    dockerfile = (FOLDER / "Dockerfile").read_text()
    main = (FOLDER / "main.py").read_text()
    assert (FOLDER / settings["build"]["dockerfile"]).is_file()
    # The program itself must receive the signal, and must have enough time to drain.
    assert ast.literal_eval(dockerfile.rpartition("CMD ")[2])[-1] == "main.py"
    assert settings["kill_signal"] == "SIGTERM"
    (grace,) = re.findall(r"drain_on_signal\(grace=(\d+)\)", main)
    assert int(grace) < int(settings["kill_timeout"].removesuffix("s"))
    # A machine that was stopped for lack of traffic would drop out of the cluster.
    assert not {"http_service", "services"} & settings.keys()
