"""Peers are reached by their host names while the first name server is down, with glibc."""

import sys

import pytest

from tests.support.isolated_host import open_isolated_host
from tests.support.name_server_program import SILENT_SERVER
from tests.support.programs import require_program

pytestmark = [pytest.mark.needs_hosts, pytest.mark.slow]


async def test_every_client_connects_while_first_name_server_is_silent(tmp_path):
    require_program("dnsmasq")
    async with open_isolated_host(tmp_path) as host:
        (tmp_path / "resolv.conf").write_text(f"nameserver {SILENT_SERVER}\nnameserver 127.0.0.1\n")
        output = await host.run(sys.executable, "-m", "tests.support.name_server_program", tmp_path)

    assert sorted(output.split()) == ["asyncio", "blocking", "moved", "tls", "trio"]
