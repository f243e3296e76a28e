"""Process groups that a node shares with a BEAM node."""

import logging
from contextlib import asynccontextmanager

import pytest
import trio

from barnacle_trio import Atom, open_node
from tests.support.beam import COOKIE, NO_AUTO_CONNECT, open_beam, unique
from tests.support.process import until

WORKERS = Atom("workers")


class BeamPeer:
    """A BEAM node whose `pg` is the reference. Its scope must survive every test."""

    def __init__(self, beam):
        self.name = beam.name
        self.eval = beam.eval

    async def start(self, scope="pg"):
        started = f"begin {{ok, P}} = pg:start({scope}), put({scope}, P), ok end"
        assert await self.eval(started) == "ok"

    async def check_scope_alive(self, scope="pg"):
        code = f"whereis({scope}) =:= get({scope}) andalso is_process_alive(get({scope}))"
        assert await self.eval(code) == "true"

    async def join(self, group="workers", scope="pg"):
        make = "case get(p) of undefined -> put(p, spawn(timer, sleep, [infinity])); _ -> 0 end"
        assert await self.eval(f"{make}, pg:join({scope}, {group}, get(p))") == "ok"

    async def leave(self):
        assert await self.eval("pg:leave(workers, get(p))") == "ok"

    async def end(self):
        assert await self.eval("exit(erase(p), kill)") == "true"

    async def count(self, name, group="workers", scope="pg"):
        members = f"pg:get_members({scope}, {group})"
        return int(await self.eval(f"length([P || P <- {members}, node(P) =:= '{name}'])"))


@asynccontextmanager
async def open_pair(erlang, hidden="nobody", flags=()):
    if hidden == "they":
        flags = ("-hidden", *flags)
    async with (
        open_node(unique("py"), cookie=COOKIE, hidden=hidden == "we") as node,
        open_beam(erlang, flags=flags) as beam,
    ):
        peer = BeamPeer(beam)
        await peer.start()
        yield node, peer
        await peer.check_scope_alive()


@pytest.fixture
async def pair(erlang):
    """A Python node that is connected to a BEAM node."""
    async with open_pair(erlang) as (node, peer):
        await node.connect(peer.name)
        yield node, peer


async def wait_for_counts(node, peer, ours, theirs):
    """Wait until the peer sees ``ours`` local members, and the node sees ``theirs`` remote ones."""

    async def known():
        members = await node.group_members("pg", WORKERS)
        there = [pid.node.name for pid in members].count(peer.name)
        return (await peer.count(node.name), there) == (ours, theirs)

    await until(known)


any_hidden = pytest.mark.parametrize("hidden", ["nobody", "we", "they"])


@any_hidden
async def test_both_nodes_know_all_members(erlang, hidden):
    """Covers joins before connecting, repeated joins, leaves, exits and disconnections."""
    # The BEAM node would dial again if it handled one of our messages after the disconnection.
    async with open_pair(erlang, hidden, NO_AUTO_CONNECT) as (node, peer):
        async with node.open_mailbox() as box:
            box.join_group("pg", WORKERS)
            await peer.join()
            for _ in range(2):
                await node.connect(peer.name)
                await wait_for_counts(node, peer, 1, 1)
                assert await node.local_group_members("pg", WORKERS) == [box.pid]
                await node.disconnect(peer.name)
                await wait_for_counts(node, peer, 0, 0)
            await node.connect(peer.name)
            box.join_group("pg", WORKERS)
            await peer.join()
            await wait_for_counts(node, peer, 2, 2)
            assert box.leave_group("pg", WORKERS)
            await peer.leave()
            await wait_for_counts(node, peer, 1, 1)
            assert box.leave_group("pg", WORKERS)
            assert not box.leave_group("pg", WORKERS)
            await wait_for_counts(node, peer, 0, 1)
            for _ in range(2):
                box.join_group("pg", WORKERS)
            await peer.join()
            await wait_for_counts(node, peer, 2, 2)
            await peer.end()
            await wait_for_counts(node, peer, 2, 0)
        await wait_for_counts(node, peer, 0, 0)


async def test_beam_counts_the_slots_of_a_worker(pair):
    node, peer = pair
    await node.group_members("pg", WORKERS)
    async with node.open_mailbox() as stays:
        stays.join_group("pg", WORKERS)
        async with node.open_mailbox() as box:
            for group in (WORKERS, Atom("others")):
                node._runtime.groups.join(box._inbox, "pg", group, 250)
            await wait_for_counts(node, peer, 251, 0)
        await wait_for_counts(node, peer, 1, 0)
        assert await peer.count(node.name, "others") == 0


async def result_equals(awaitable, value):
    return await awaitable == value


async def test_late_and_restarted_remote_scope(pair):
    node, peer = pair
    async with node.open_mailbox() as box:
        box.join_group("second", WORKERS)
        for _ in range(2):
            await peer.start("second")
            await peer.join(scope="second")
            await until(lambda: result_equals(peer.count(node.name, scope="second"), 1))
            assert len(await node.wait_for_members("second", WORKERS, 2)) == 2
            assert await node.group_members("pg", WORKERS) == []
            assert await peer.eval("exit(whereis(second), kill)") == "true"
            await until(lambda: result_equals(node.group_members("second", WORKERS), [box.pid]))
            await until(lambda: result_equals(peer.eval("whereis(second)"), "undefined"))


async def test_group_names_can_be_any_term(pair):
    names = {
        "1": 1,
        "1.0": 1.0,
        '{room, <<"a">>}': (Atom("room"), "a"),
        "#{k => [1, 2]}": {Atom("k"): [1, 2]},
        "[]": [],
        "true": True,
        "'Elixir.Math'": Atom("Elixir.Math"),
    }
    node, peer = pair
    async with node.open_mailbox() as box:
        for code, term in names.items():
            box.join_group("pg", term)
            await peer.join(code)
        for code, term in names.items():
            assert len(await node.wait_for_members("pg", term, 2)) == 2, code
            await until(lambda code=code: result_equals(peer.count(node.name, code), 1))
        assert await peer.eval("length(pg:which_groups())") == str(len(names))
        assert len(await node.group_names("pg")) == len(names)


async def test_signals_reach_members_but_spare_scope(pair, caplog):
    caplog.set_level(logging.DEBUG, "barnacle_trio.messages")  # This includes the repetitions.
    node, peer = pair
    async with node.open_mailbox() as box:
        box.join_group("pg", WORKERS)
        await wait_for_counts(node, peer, 1, 0)
        await peer.eval(f"[{{pg, '{node.name}'}} ! J || J <- [hello, {{'EXIT', self(), kill}}]]")
        await until(lambda: caplog.text.count("invalid data") == 2)
        known = "element(2, process_info(whereis(pg), monitors))"
        scopes = f"[P || {{process, P}} <- {known}, node(P) =/= node()]"
        assert await peer.eval(f"[exit(P, kill) || P <- {scopes}]") == "[true]"
        box.join_group("pg", WORKERS)
        await wait_for_counts(node, peer, 2, 0)
        await peer.eval("hd(pg:get_members(workers)) ! hello")
        assert await box.receive() == Atom("hello")
        await peer.eval("[exit(P, kill) || P <- pg:get_members(workers)]")
        await wait_for_counts(node, peer, 0, 0)


@any_hidden
async def test_membership_and_connection_churn(erlang, hidden):
    groups = [Atom(f"g{number}") for number in range(5)]
    async with open_pair(erlang, hidden) as (node, peer), node.open_mailbox() as stays:
        stays.join_group("pg", WORKERS)
        for turn in range(30):
            async with node.open_mailbox() as goes:
                for group in groups:
                    goes.join_group("pg", group)
                    stays.join_group("pg", group)
                await node.connect(peer.name)
                for group in groups[: turn % 5]:
                    stays.leave_group("pg", group)
                    await trio.lowlevel.checkpoint()
                    goes.leave_group("pg", group)
                if turn % 3 == 0:
                    await wait_for_counts(node, peer, 1, 0)
            for group in groups[turn % 5 :]:
                stays.leave_group("pg", group)
            if turn % 2:
                await node.disconnect(peer.name)
        await node.connect(peer.name)
        await wait_for_counts(node, peer, 1, 0)

        listed = "pg:which_groups()"
        if erlang.version == "29":
            # OTP 29.0.1 still lists a group after its last remote member has left.
            listed = f"[G || G <- {listed}, pg:get_members(G) =/= []]"
        await until(lambda: result_equals(peer.eval(listed), "[workers]"))
