"""Every report of a dial names the step that hung, with dropped packets and frozen processes."""

import sys
from contextlib import AsyncExitStack, asynccontextmanager
from types import SimpleNamespace

import pytest

from tests.lab.network import open_lan
from tests.support.cli_lab import command, environ
from tests.support.process import run_program
from tests.support.tls_lab import Lab

pytestmark = [pytest.mark.needs_hosts, pytest.mark.slow]

NODE_PORT = "9155"
MAPPER_PORT = "4369"

with_both_mappers = pytest.mark.parametrize("is_fixed", [False, True], ids=["epmd", "FixedPort"])
with_and_without_tls = pytest.mark.parametrize("has_tls", [False, True], ids=["TCP", "TLS"])


@asynccontextmanager
async def open_shop(folder, *, is_fixed=False, has_tls=False):
    """Start a node and its port mapper on one host, to be dialled from another host."""
    with open_lan(["web", "shop"]) as lan:
        web, shop = lan["web"], lan["shop"]
        name = f"shop@{shop.address}"
        flags = ["--fixed-port", NODE_PORT] if is_fixed else []
        env = environ(ERL_EPMD_PORT=MAPPER_PORT)
        if has_tls:
            tls = Lab(folder).options(web.address, shop.address)
            files = {"CERT": tls.cert, "KEY": tls.key, "CA": tls.ca}
            env |= {f"BARNACLE_TLS_{part}": str(path) for part, path in files.items()}

        def drop(port):
            chain = "chain input { type filter hook input priority 0; tcp dport %s drop; }"
            shop.run("nft", "-f", "-", text="table inet test {\n" + chain % port + "\n}\n")

        async def collect_reports():
            program = [sys.executable, "-m", "tests.support.dial_program", f"web@{web.address}"]
            async with (
                run_program(*web.command(*program, name, *flags[1:]), env=env) as dialling,
                run_program(*web.command(*command("ping", name, *flags)), env=env) as pinging,
            ):
                dialled = await dialling.end(None)
                ping = await pinging.end(None)

            assert (dialled.code, ping.code) == (0, 1), (dialled, ping)
            [reports] = dialled.json_lines()
            assert f"{name}: {name}: " not in ping.err
            assert reports.keys() == {"log", "status", "refresh", "connect", "client"}
            return [*reports.values(), ping.err]

        async with AsyncExitStack() as stack:

            async def start(*words):
                program = run_program(*shop.command(*command(*words)), env=env)
                running = await stack.enter_async_context(program)
                await running.line()
                return running

            mapper = await start("epmd", "--address", shop.address)
            listen = f"{shop.address}:{NODE_PORT}"
            node = await start("run", "--name", name, "--listen", listen, *flags, f"epmd:{name}")
            yield SimpleNamespace(mapper=mapper, node=node, drop=drop, reports=collect_reports)


@with_both_mappers
@with_and_without_tls
async def test_dropped_node_port(tmp_path, is_fixed, has_tls):
    async with open_shop(tmp_path, is_fixed=is_fixed, has_tls=has_tls) as shop:
        shop.drop(NODE_PORT)
        for report in await shop.reports():
            assert f"while connecting to the node's port {NODE_PORT}" in report
            assert f"firewalls allow TCP port {NODE_PORT}" in report
            assert ("--listen" in report) != is_fixed


@with_both_mappers
@with_and_without_tls
async def test_frozen_node(tmp_path, is_fixed, has_tls):
    async with open_shop(tmp_path, is_fixed=is_fixed, has_tls=has_tls) as shop:
        shop.node.freeze()
        for report in await shop.reports():
            assert f"the {'TLS ' if has_tls else ''}handshake on port {NODE_PORT}" in report
            assert "frozen" in report


async def test_dropped_port_mapper(tmp_path):
    async with open_shop(tmp_path) as shop:
        shop.drop(MAPPER_PORT)
        for report in await shop.reports():
            assert "the port mapper at" in report
            assert f"firewalls allow TCP port {MAPPER_PORT}" in report


async def test_frozen_port_mapper(tmp_path):
    async with open_shop(tmp_path) as shop:
        shop.mapper.freeze()
        for report in await shop.reports():
            assert f"port {MAPPER_PORT}" in report
            assert "the program that runs it is frozen" in report
            assert "with `--address IP`" in report
