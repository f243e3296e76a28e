"""A cluster under load is upgraded one program at a time, beside Elixir, and then rolled back."""

import json
import shlex
import sys
from collections import Counter
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from barnacle_trio import DiscoveryError, NodeName, remember
from tests.compatibility.releases import MARKS, RELEASES, TODAY, environment
from tests.support.beam import COOKIE, unique
from tests.support.elixir import elixir_environment
from tests.support.process import ROOT, run_program, until
from tests.support.tls_lab import Lab

pytestmark = MARKS

PROGRAM = Path(__file__).with_name("replica.py")
REPLICAS = ("ann", "bob", "cat")
TIMEOUT_SECONDS = 60

ELIXIR = r"""
[journal] = System.argv()
note = fn line -> File.write!(journal, line <> " elixir\n", [:append]) end
{:ok, _} = :pg.start_link()
IO.puts("ready")
IO.gets("")

input = Task.async(fn -> IO.gets("") end)
Stream.iterate(0, &(&1 + 1))
|> Stream.take_while(fn _ -> Task.yield(input, 0) == nil end)
|> Enum.each(fn number ->
  note.("answered #{Python.run!(:work, ["elixir-#{number}"])}")
  note.("answered #{Python.run!(:work_by_key, [rem(number, 30), "elixir-#{number}k"])}")
  hold = fn ->
    note.("takes lock")
    Process.sleep(20)
    note.("frees lock")
  end
  :global.trans({:ledger, self()}, hold, [node() | Node.list()], 0)
end)
"""


class Cluster:
    def __init__(self, stack, folder, package_root, variables, role):
        self._stack = stack
        self._role = role
        self._folder = folder
        self._package_root = package_root
        self._variables = variables
        self._programs = {}
        self.journal = folder / "journal"
        self.journal.touch()

    def entries(self):
        return [line.split() for line in self.journal.read_text().splitlines()]

    async def start(self, version, name):
        role = self._role if name in REPLICAS else "client"
        env = environment(self._package_root(version)) | self._variables
        program = run_program(sys.executable, "-P", PROGRAM, role, name, self._folder, env=env)
        self._programs[name] = await self._stack.enter_async_context(program)

    async def stop(self, name):
        result = await self._programs.pop(name).end(seconds=TIMEOUT_SECONDS)
        assert result.code == 0, result.err
        assert "Traceback" not in result.err
        assert f"{name}.json" not in result.err, "it could not use the other version's file"

    async def wait_for_progress(self, *, elixir=True):
        """Wait until every program has done more work, and each replica has had the lock."""
        known = len(self.entries())
        expected = {("answered", "elixir")} if elixir else set()
        for name in self._programs:
            actions = ("ran", "locked") if name in REPLICAS else ("answered", "covered")
            expected |= {(action, name) for action in actions}

        def is_done():
            for program in self._programs.values():
                assert program.process.poll() is None, program.err
            return expected <= {(entry[0], entry[-1]) for entry in self.entries()[known:]}

        await until(is_done, TIMEOUT_SECONDS)

    async def deploy(self, version, *, old_client, new_client):
        for name in REPLICAS:
            await self.stop(name)
            await self.start(version, name)
            await self.wait_for_progress()

        await self.start(version, new_client)
        await self.wait_for_progress()
        await self.stop(old_client)


async def remembered_nodes(path):
    async def is_down(_local):
        raise DiscoveryError("the source is down")

    with pytest.raises(DiscoveryError) as caught:
        await remember(is_down, path)(NodeName("reader@127.0.0.1"))
    return set(caught.value.partial)


def check_journal(entries):
    ran = Counter(call for action, call, _name in entries if action == "ran")
    answered = Counter(call for action, call, _name in entries if action == "answered")
    assert ran == answered
    assert set(ran.values()) == {1}

    owners = {}
    for action, resource, name in entries:
        if action == "takes":
            assert owners.setdefault(resource, name) == name, f"{name} is a second owner"
        elif action == "frees":
            del owners[resource]
    for resource in ("singleton", "seat", "key-0"):
        assert sum(entry[:2] == ["takes", resource] for entry in entries) > 2


@pytest.mark.parametrize(("transport", "role"), [("tls", "member"), ("tcp", "guest")])
async def test_upgrade_and_rollback_under_load(transport, role, mapper, package_root, tmp_path):
    release = RELEASES[-1]
    variables = {"BARNACLE_COOKIE": COOKIE}
    flags = ["-start_epmd", "false"]
    if transport == "tls":
        lab = Lab(tmp_path / "tls")
        tls = lab.for_erlang()
        variables |= {"BARNACLE_TLS_CERT": str(tls.cert), "BARNACLE_TLS_KEY": str(tls.key)}
        variables["BARNACLE_TLS_CA"] = str(tls.ca)
        flags += lab.flags(tls)

    async with AsyncExitStack() as stack:
        cluster = Cluster(stack, tmp_path, package_root, variables, role)
        elixir = await stack.enter_async_context(
            run_program(
                *("elixir", "--name", unique("elixir"), "--cookie", COOKIE),
                *("-r", ROOT / "examples/elixir/python.ex", "-e", ELIXIR, "--", cluster.journal),
                env=elixir_environment(extra=False) | {"ERL_FLAGS": shlex.join(flags)},
            )
        )
        await elixir.line("ready", seconds=TIMEOUT_SECONDS)

        for name in REPLICAS:
            await cluster.start(release, name)
        await cluster.start(release, "old")
        await cluster.wait_for_progress(elixir=False)
        await elixir.write("start\n")
        await cluster.wait_for_progress()

        stored = (tmp_path / "ann.json").read_bytes()
        (tmp_path / "copy.json").write_bytes(stored)
        assert await remembered_nodes(tmp_path / "copy.json") == set(json.loads(stored)["nodes"])

        await cluster.deploy(TODAY, old_client="old", new_client="new")
        await cluster.deploy(release, old_client="new", new_client="restored")

        await elixir.write("stop\n")
        result = await elixir.end(None, TIMEOUT_SECONDS)
        assert result.code == 0, result
        for name in ("restored", *REPLICAS):
            await cluster.stop(name)

    check_journal(cluster.entries())
