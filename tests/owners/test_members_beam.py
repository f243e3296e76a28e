"""Tests of Python members in one cluster with BEAM nodes."""

import re
from contextlib import asynccontextmanager, suppress
from functools import partial

import pytest
import trio

from barnacle_trio import (
    Atom,
    ConnectError,
    Node,
    PeerUnreachable,
    ProcessExit,
    epmd,
    open_barnacle,
    open_node,
)
from tests.support.beam import COOKIE, Beam, open_beam, unique
from tests.support.cli_lab import run_python
from tests.support.cluster_lab import open_all
from tests.support.erlang import erlangs, require_erlangs
from tests.support.process import until
from tests.support.tls_lab import Lab

pytestmark = pytest.mark.real_time

X = Atom("x")
Y = Atom("y")
KILL = "exit(global:whereis_name({}), kill)"
REGISTER = "global:register_name({}, spawn(timer, sleep, [infinity]))"


KNOWN = """
[case Each of {Name, _} -> Name; Name -> Name end
 || Each <- gen_server:call(global_name_server, get_known)]
"""
NAMES = "[{Name, node(global:whereis_name(Name))} || Name <- global:registered_names()]"


class MemberProcess(Beam):
    """A member in a subprocess. `eval` takes the commands of `member_program`."""

    eval = Beam.ask


@asynccontextmanager
async def open_member(name):
    """Run a member until the block ends."""
    command = ("-m", "tests.support.member_program", name)
    async with run_python(*command, kind=partial(MemberProcess, name)) as member:
        assert await member.answer() == "ready"
        yield member


async def _query(node, command, expression):
    """Run a command or an Erlang expression, and strip hosts and quotes from the result."""
    answer = await node.eval(command if isinstance(node, MemberProcess) else expression)
    return answer.replace("@127.0.0.1", "").replace("'", "")


async def known_members(node):
    """Return the basenames of the nodes with which ``node`` shares its names."""
    if isinstance(node, Node):
        return {peer.basename for peer in node.members.value}
    return set(re.findall(r"\w+", await _query(node, "known", KNOWN)))


async def connected_nodes(node):
    """Return the basenames of the peers of ``node``."""
    if isinstance(node, Node):
        return {peer.basename for peer in node.nodes.value}
    return set(re.findall(r"\w+", await _query(node, "linked", "nodes()")))


async def name_table(node):
    """Return a node's global names, each with the basename of its process's node."""
    if isinstance(node, Node):
        entries = node._runtime.cluster._member.names.entries()
        return {(entry.name.name, entry.pid.node.name.partition("@")[0]) for entry in entries}
    return set(re.findall(r"(\w+), ?(\w+)[)}]", await _query(node, "table", NAMES)))


async def connect_chain(nodes, previous):
    """Connect each node to the one before it, and the first one to ``previous``."""
    for node in nodes:
        if isinstance(node, Node):
            await node.connect(previous.name)
        else:
            dial = (f"connect {previous.name}", f"net_kernel:connect_node('{previous.name}')")
            assert await _query(node, *dial) in {"None", "true"}
        previous = node


async def wait_until_synced(nodes, seconds=60):
    """Wait until all nodes are connected, know each other, and have the same names."""
    basenames = {node.name.partition("@")[0] for node in nodes}

    async def is_synced():
        tables = []
        for node in nodes:
            others = basenames - {node.name.partition("@")[0]}
            if await known_members(node) != others or not others <= await connected_nodes(node):
                return False
            tables.append(await name_table(node))
        return all(names == tables[0] for names in tables)

    await until(is_synced, seconds)


def release_combinations():
    """Return three nodes of each OTP release, and a mix of the first and last release."""
    found = erlangs()
    uniform = [
        pytest.param(release.values * 3, id=release.id, marks=release.marks) for release in found
    ]

    # The extra releases come last, and may not be installed.
    regular = [
        release for release in found if all(mark.name != "extra_otp" for mark in release.marks)
    ]
    if len(regular) == 1:
        return uniform
    (first,) = regular[0].values
    (last,) = regular[-1].values
    return [*uniform, pytest.param((first, last, first), id="mixed", marks=pytest.mark.slow)]


@pytest.fixture(params=release_combinations())
async def beams(request):
    """Three unconnected BEAM nodes, whose names sort between `a` and `z`.

    An extra Python node runs the port mapper.
    """
    opening = (
        open_beam(release, unique(f"m{number}")) for number, release in enumerate(request.param)
    )
    async with open_node(unique("mapper"), cookie=COOKIE), open_all(opening) as beams:
        yield beams


def open_local_member(basename, **options):
    return open_node(unique(basename), cookie=COOKIE, member=True, **options)


async def wait_for_owner(name, owner, *nodes):
    """Wait until all nodes agree that the name's process is on ``owner`` (None: no process)."""

    async def has_owner():
        return {dict(await name_table(node)).get(name) for node in nodes} == {owner}

    await until(has_owner)


def has_event(node, name):
    return any(event.event == name for event in node.status().events)


def disconnect_log_lines(*beams):
    """Return the log lines in which the BEAM nodes report disconnecting from each other."""
    names = [f"from node '{node.name}'" for node in beams]
    return [line for node in beams for line in node.log if any(name in line for name in names)]


async def test_new_nodes_share_names(beams):
    one, two, three = beams
    async with open_local_member("a") as a, open_local_member("z") as z, a.open_mailbox() as box:
        nodes = [one, a, two, z, three]
        assert await one.eval(REGISTER.format("old")) == "yes"
        for count in range(2, 6):
            await connect_chain([nodes[count - 1]], nodes[count - 2])
            await wait_until_synced(nodes[:count])
        assert a.members.value == a.nodes.value
        assert a.status().node.member
        assert {peer.member for peer in a.status().peers.values()} == {True}

        assert await a.register_name(X, box)
        assert await two.eval(REGISTER.format("y")) == "yes"
        assert await three.eval(REGISTER.format("x")) == "no"
        async with z.open_mailbox() as other:
            assert not await z.register_name(Y, other)
            assert not await z.register_name(Atom("old"), other)
        await wait_until_synced(nodes)
        assert {name for name, _ in await name_table(three)} == {"old", "x", "y"}
        assert await three.eval("global:send(x, hello), ok") == "ok"
        assert await box.receive() == Atom("hello")
        assert await three.eval("global:sync()") == "ok"

        assert await one.eval(KILL.format("y")) == "true"
        await wait_for_owner("y", None, *nodes)
        await z.unregister_name(X)
        await wait_for_owner("x", None, *nodes)
        assert await three.eval("global:re_register_name(old, whereis(init))") == "yes"
        await wait_for_owner("old", three.name.partition("@")[0], *nodes)

        # A draining member does not disconnect any other node.
        await z.drain(0)
        await wait_until_synced([one, a, two, three])
        assert not disconnect_log_lines(one, two, three)


async def test_merge_resolves_conflicts(beams):
    one, two, three = beams
    async with (
        open_local_member("a") as a,
        open_local_member("z") as z,
        a.open_mailbox() as winner,
        z.open_mailbox() as loser,
        z.open_mailbox() as notified,
    ):
        await connect_chain([a], one)
        await connect_chain([two, three], z)
        await wait_until_synced([one, a])
        await wait_until_synced([z, two, three])
        assert await a.register_name(X, winner)
        assert await three.eval(REGISTER.format("x")) == "yes"
        assert await one.eval(REGISTER.format("y")) == "yes"
        assert await z.register_name(Y, loser)
        notify = "global:register_name(n, self(), fun global:random_notify_name/3)"
        assert await one.eval(notify) == "yes"
        assert await z.register_name(Atom("n"), notified)

        await a.connect(z.name)
        await wait_until_synced([one, two, three, a, z])
        names = dict(await name_table(two))
        assert names == {
            "x": a.name.basename,
            "y": one.name.partition("@")[0],
            "n": one.name.partition("@")[0],
        }
        with pytest.raises(ProcessExit, match="killed"):
            await loser.receive()
        await expect_exit_or_conflict(notified)
        assert not winner.ended


async def expect_exit_or_conflict(box):
    """The loser of a name is notified or killed, depending on the deciding node's method."""
    with suppress(ProcessExit):
        assert await box.receive() == (Atom("global_name_conflict"), Atom("n"))


async def test_killed_lock_holder_blocks_nothing(beams):
    one, two, three = beams
    async with (
        open_local_member("a") as a,
        open_member(unique("k")) as killed,
        a.open_mailbox() as box,
    ):
        nodes = [one, two, three, a, killed]
        await connect_chain(nodes[1:], one)
        await wait_until_synced(nodes)
        assert await killed.eval("hold") == "True"
        await one.eval("register(main, self())")
        await one.eval(f"spawn(fun() -> main ! {{said, {REGISTER.format('x')}}} end)")
        assert await one.eval("receive {said, R} -> R after 500 -> waits end") == "waits"
        await killed.kill()
        assert await one.eval("receive {said, S} -> S after 15000 -> waits end") == "yes"
        assert await a.register_name(Y, box)
        await wait_until_synced(nodes[:-1])


async def test_expelled_member_rejoins(beams):
    """When a member loses one BEAM node, the others disconnect the member, not the BEAM node."""
    one, two, three = beams
    async with open_local_member("z") as z, z.open_mailbox() as box:
        nodes = [one, two, three, z]
        await connect_chain(nodes[1:], one)
        await wait_until_synced(nodes)
        assert await z.register_name(X, box)
        await z.disconnect(two.name)
        await until(lambda: has_event(z, "expelled"))
        expelled = next(event for event in z.status().events if event.event == "expelled")
        assert f"{two.name} has lost the connection to {z.name}" in expelled.text
        async with open_barnacle(epmd([node.name for node in nodes]), z):
            await wait_until_synced(nodes)
        await wait_for_owner("x", z.name.basename, *nodes)
        assert not disconnect_log_lines(one, two, three)


async def test_unreachable_beam_isolates_member(beams):
    one, two, three = beams
    async with open_local_member("z") as z, z.open_mailbox() as box:
        await connect_chain([two, three], one)
        await wait_until_synced([one, two, three])
        assert await two.eval(f"erlang:set_cookie('{z.name}', another)") == "true"
        await z.connect(one.name)
        await until(lambda: has_event(z, "apart"))
        async with open_barnacle(epmd([one.name, three.name]), z) as barnacle:
            await barnacle.wait_for_nodes(2)
            with pytest.raises(PeerUnreachable, match=f"{two.name} cannot be reached"):
                await z.register_name(X, box)
            assert z.members.value == frozenset()
            assert await one.eval(REGISTER.format("y")) == "yes"
            await wait_until_synced([one, two, three])
            assert z.nodes.value == {one.name, three.name}
            # Once the BEAM node is reachable, `z` rejoins.
            assert await two.eval(f"erlang:set_cookie('{z.name}', {COOKIE})") == "true"
            await until(lambda: _try_connect(z, two.name))
            await wait_until_synced([one, two, three, z])
            assert await z.register_name(X, box)


async def test_separated_beams_are_not_joined(beams):
    """Otherwise `global` would expel them repeatedly, and could deadlock on both."""
    one, two, three = beams
    async with open_local_member("z") as z:
        # If they were separated during a merge, their `global` could hang whatever `z` does.
        await connect_chain([two, three, z], one)
        await wait_until_synced([one, two, three, z])
        assert await one.eval(f"erlang:set_cookie('{two.name}', wrong)") == "true"
        assert await two.eval(f"erlang:set_cookie('{one.name}', other)") == "true"
        async with open_barnacle(epmd([node.name for node in (one, two, three)]), z) as barnacle:
            await barnacle.wait_for_nodes(3)
            assert await one.eval(f"erlang:disconnect_node('{two.name}')") == "true"

            def dial_was_vetoed():
                peers = barnacle.status().peers.values()
                return any("cannot connect to it" in str(peer.last_error) for peer in peers)

            await until(dial_was_vetoed)
            for number, node in enumerate((one, two, three)):
                assert await node.eval(REGISTER.format(f"n{number}")) == "yes"
            for node, other in ((one, two), (two, one)):
                assert await node.eval(f"erlang:set_cookie('{other.name}', {COOKIE})") == "true"
            await wait_until_synced([one, two, three, z])


@pytest.mark.slow
async def test_one_of_separated_members_isolates(beams):
    one, two, _ = beams
    async with (
        open_local_member("a", allow=lambda name: not name.startswith("z")) as a,
        open_local_member("z") as z,
        z.open_mailbox() as box,
    ):
        await connect_chain([two, a], one)
        await wait_until_synced([one, two, a])
        await z.connect(one.name)
        await until(lambda: has_event(z, "apart"), 30)
        with pytest.raises(PeerUnreachable, match=f"{a.name} cannot be reached"):
            await z.register_name(X, box)
        await wait_until_synced([one, two, a])
        assert not has_event(a, "apart")


@pytest.mark.slow
async def test_audit_restores_forgotten_names(beams):
    one, two, three = beams
    async with open_local_member("a") as a, a.open_mailbox() as box:
        await connect_chain([one, two, three], a)
        await wait_until_synced([a, one, two, three])
        assert await a.register_name(X, box)
        assert await three.eval(REGISTER.format("y")) == "yes"
        await wait_until_synced([a, one, two, three])
        # Change each table locally, without informing the other nodes.
        assert await one.eval("gen_server:call(global_name_server, {unregister, x})") == "ok"
        assert await two.eval("gen_server:call(global_name_server, {unregister, y})") == "ok"
        pid = "whereis(init), fun global:random_exit_name/3"
        assert (
            await three.eval(f"gen_server:call(global_name_server, {{register, z, {pid}}})")
            == "yes"
        )
        async with open_local_member("late") as late:  # A new member triggers the audit.
            await late.connect(a.name)
            await wait_until_synced([a, one, two, three, late])
            assert {name for name, _ in await name_table(one)} == {"x", "y", "z"}


async def test_resolver_is_kept_unless_too_large(beams):
    """A name whose resolver is too large is ignored, without closing any connection."""
    one, two, _ = beams
    register = """
        (fun(Size) -> Rest = binary:copy(<<1>>, Size),
        global:register_name({}, spawn(timer, sleep, [infinity]),
            fun(_, Pid, _) -> byte_size(Rest), Pid end) end)({})
    """
    async with open_local_member("a") as a:
        await connect_chain([one, two], a)
        await wait_until_synced([a, one, two])
        assert await one.eval(register.format("large", 5000)) == "yes"
        await two.eval("gen_server:call(global_name_server, {unregister, large})")
        await one.eval("gen_server:call(global_name_server, {unregister, large})")
        assert await one.eval(register.format("small", 1000)) == "yes"
        await wait_until_synced([a, one, two])
        entry = a._runtime.cluster._member.names.get_entry(Atom("small"))
        assert type(entry.method).__name__ == "Fun"
        a._runtime.cluster._member.names.remove(Atom("small"))  # As if `a` had been away.
        async with open_local_member("late") as late:  # A new member triggers the audit.
            await late.connect(a.name)
            await wait_until_synced([a, one, two, late])
        assert a._runtime.cluster._member.names.get_entry(Atom("small")).method == entry.method


@pytest.mark.slow
async def test_names_shared_over_tls(tmp_path):
    lab = Lab(tmp_path)
    tls = lab.for_erlang()
    async with (
        open_local_member("a", tls=tls) as a,
        open_beam(require_erlangs("ssl")[-1], flags=lab.flags(tls)) as beam,
        open_local_member("z", tls=tls) as z,
        a.open_mailbox() as box,
    ):
        assert await beam.eval(REGISTER.format("y")) == "yes"
        await connect_chain([beam, z], a)
        await wait_until_synced([a, beam, z])
        assert await a.register_name(X, box)
        await wait_until_synced([a, beam, z])
        assert {name for name, _ in await name_table(z)} == {"x", "y"}
        assert await beam.eval("global:send(x, hello), ok") == "ok"
        assert await box.receive() == Atom("hello")


async def test_unshared_beam_is_logged(caplog, monkeypatch):
    monkeypatch.setattr("barnacle_trio._owners.names.member.UNSHARED_WARNING_DELAY", 0.5)
    flags = ("-connect_all", "false")
    async with open_local_member("a") as a, open_beam(require_erlangs()[-1], flags=flags) as beam:
        await a.connect(beam.name)
        await until(lambda: f"{beam.name} shares no global names" in caplog.text)


async def _try_connect(node, name):
    with suppress(ConnectError):
        return await node.connect(name) is None


async def test_lookup_while_beam_joins():
    async with (
        open_node(unique("member"), cookie=COOKIE, member=True) as member,
        open_node(unique("guest"), cookie=COOKIE) as guest,
        member.open_mailbox() as box,
    ):
        await guest.connect(member.name)
        assert await member.register_name(X, box)
        async with open_beam(require_erlangs()[-1]) as beam:
            await guest.connect(beam.name)  # The BEAM node has not merged yet.
            assert await guest.whereis_name(X) == box.pid
            async with guest.open_mailbox() as other:
                assert not await guest.register_name(X, other)


@pytest.mark.slow
async def test_member_that_starts_during_a_drain_runs_no_second_job(beam, nursery, monkeypatch):
    async def old_job():
        events.append("old starts")
        try:
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):
                await trio.sleep(3)
            events.append("old ends")

    async def new_job():
        events.append("new starts")

    events = []
    async with open_local_member("old") as old, open_local_member("new") as new:
        await old.connect(beam.name)
        await wait_until_synced([old, beam])
        nursery.start_soon(old.run_singleton, X, old_job)
        await until(lambda: events)
        nursery.start_soon(old.drain)
        await until(lambda: old._runtime.cluster.work.stopped)

        # The merge, which introduces the old member, must end after the registration has begun.
        monkeypatch.setattr("barnacle_trio._owners.singletons.election.REGISTER_JITTER", 0)
        await new.connect(beam.name)
        nursery.start_soon(new.run_singleton, X, new_job)
        await until(lambda: len(events) == 3)
    assert events == ["old starts", "old ends", "new starts"]
