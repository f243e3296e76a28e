"""Runs in its own namespaces, as a host whose ``/etc`` and name servers the test controls.

Each input line is a test case. Each output line has the results of glibc and of the strategy.
"""

import json
import os
import shutil
import socket
import subprocess
import sys
from functools import partial
from pathlib import Path

import trio

from barnacle_trio import NodeName, dns
from barnacle_trio._core.strategy import discover
from tests.support.dns_server import open_dns_server

ETC = Path("/etc")
REQUIRED_FILES = ("group", "host.conf", "ld.so.cache", "passwd")  # Programs need these files.
LOCAL = NodeName("app@192.0.2.1")
RECORDS = {
    "app.example.test": ("10.0.0.7", "fd00::7"),
    "app.corp.test": ("10.0.0.8",),
    "web.one.test": ("10.0.0.1",),
    "web.two.test": ("10.0.0.2",),
    "six.test": ("fd00::6",),
    "both.test": ("10.0.0.9",),
    "both.test.test": ("10.0.0.10",),
    "own.test": ("10.0.0.3", "10.0.0.4"),
}
# These names exist, without addresses.
TEXTS = ("app.example.test.text.test", "web.text.test", "app.text.test", "text.text.test")
ADDRESSES = ("10.9.0.1/24", "fd09::1/64", "fe80::53/64")


def run(*command, fine=(0,)):
    done = subprocess.run(command, check=False, capture_output=True, encoding="latin-1", timeout=60)
    assert done.returncode in fine, done.stderr
    return done.stdout


def assert_isolated():
    """Check that the parent has other files and another network, so ours can be overwritten."""
    for kind in ("mnt", "net", "uts"):
        ours, theirs = (Path(f"/proc/{pid}/ns/{kind}").readlink() for pid in ("self", os.getppid()))
        assert ours != theirs, f"run this in a {kind} namespace of its own"


def set_up_host(folder):
    """Mount a private ``/etc`` over the real one, and set up the network."""
    etc = folder / "etc"
    etc.mkdir()
    for name in REQUIRED_FILES:
        if (ETC / name).exists():
            shutil.copy(ETC / name, etc)
    (etc / "nsswitch.conf").write_text("hosts: files dns\n")
    run("mount", "--bind", str(etc), str(ETC))
    run("ip", "link", "set", "lo", "up")
    run("ip", "link", "add", "eth0", "type", "veth", "peer", "name", "eth1")
    for card in ("eth0", "eth1"):
        run("ip", "link", "set", card, "up")
    for address in ADDRESSES:
        nodad = ["nodad"] if ":" in address else []
        run("ip", "address", "add", address, "dev", "eth0", *nodad)


async def answer(case):
    """Apply the files and variables of a case, and return the results for its ``name``."""
    socket.sethostname(case.get("host", "machine"))
    for name, text in (("resolv.conf", case.get("conf")), ("hosts", case["hosts"])):
        (ETC / name).unlink(missing_ok=True)
        if text is not None:
            (ETC / name).write_bytes(text.encode("latin-1"))
    changed = {name: value for name, value in case.items() if name.isupper()}
    os.environ.update(changed)
    try:
        database = case.get("database", "ahosts")
        getent = partial(run, "getent", database, case["name"], fine=(0, 2))  # 2 means "not found".
        lines = (await trio.to_thread.run_sync(getent)).splitlines()
        records = {"ahostsv4": ("A",), "ahostsv6": ("AAAA",)}.get(database, ("A", "AAAA"))
        found = await discover(dns(case["name"], records=records), LOCAL)
    finally:
        for name in changed:
            del os.environ[name]
    return {
        "glibc": sorted({line.split()[0] for line in lines}),
        "kind": found.kind,
        "ours": sorted(node.host for node in found.nodes),
        "error": None if found.error is None else found.error.reason,
    }


async def main(folder):
    assert_isolated()
    set_up_host(folder)
    async with open_dns_server(zones=["", "corp"], port=53) as server:
        for name, addresses in RECORDS.items():
            await server.set_records(name, *addresses)
        await server.set_lines(
            "listen-address=::1",
            "interface=eth0",
            "domain-needed",
            *(f"txt-record={name},nothing else" for name in TEXTS),
        )
        print("ready", flush=True)
        async for line in trio.wrap_file(sys.stdin):
            print(json.dumps(await answer(json.loads(line))), flush=True)


if __name__ == "__main__":
    trio.run(main, Path(sys.argv[1]))
