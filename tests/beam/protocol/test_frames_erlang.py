"""Compares how a BEAM node and a Python node handle the same control messages.

Messages that crash a BEAM node are left out. This library never sends them.
"""

from contextlib import suppress
from dataclasses import replace
from types import SimpleNamespace

import pytest
import trio

from barnacle_trio import Atom, Down, Exit
from barnacle_trio._base.errors import NodeName, PeerUnreachable, ProcessExit, RemoteProtocolError
from barnacle_trio._beam.protocol import control
from barnacle_trio._beam.protocol.frames import OUR_FLAGS, UNFRAGMENTED_FLAGS, Flag
from barnacle_trio.epmd import lookup
from barnacle_trio.etf._encode import encode_bare
from tests.support.beam import COOKIE, unique
from tests.support.intruder import Intruder, complete_handshake
from tests.support.puppets import open_stage
from tests.support.scale import scaled
from tests.support.terms import normalize, random_terms, terms_equal

# A process that monitors the sender of `start`, and then forwards everything that it receives.
TARGET = r"""
register(target, spawn(fun() ->
  process_flag(trap_exit, true),
  (fun Target(Boss, Old) ->
    receive
      {start, New} ->
        demonitor(Old, [flush]),
        Monitor = monitor(process, New),
        erlang:send(New, {self(), alias(), Monitor}, [noconnect]),
        Target(New, Monitor);
      {'DOWN', _, _, _, noconnection} -> Target(Boss, Old);
      {'EXIT', _, noconnection} -> Target(Boss, Old);
      Other -> erlang:send(Boss, {got, Other}, [noconnect]), Target(Boss, Old)
    end
  end)(none, make_ref())
end))
"""
NOCONNECTION = Atom("noconnection")


async def run_target(node, task_status):
    """Run the Python equivalent of `TARGET`."""
    owner = old = None
    async with node.open_mailbox("target", trap_exits=True) as box:
        task_status.started()
        while True:
            match await box.receive():
                case (Atom("start"), owner):
                    if old is not None:
                        box.demonitor(old)
                    alias = node._runtime.identifiers.make_reference()
                    old = box.monitor(owner)
                    node._runtime.processes.calls[alias.wire] = SimpleNamespace(
                        peer=None, reply=box._inbox.deliver
                    )
                    answer = (box.pid, alias, old)
                case Down(reason=reason) | Exit(reason=reason) if reason is NOCONNECTION:
                    continue
                case Down(ref=ref, item=item, reason=reason):
                    answer = (Atom("got"), (Atom("DOWN"), ref, Atom("process"), item, reason))
                case Exit(pid=pid, reason=reason):
                    answer = (Atom("got"), (Atom("EXIT"), pid, reason))
                case other:
                    answer = (Atom("got"), other)
            with suppress(PeerUnreachable):
                await node.send(owner, answer)


INVALID_VALUES = [0, Atom("nobody"), b"x"]
KNOWN_DIFFERENCES = {
    (4, 0): "we accept the legacy unlink",
    (21, 1): "the BEAM reports the signal's target, and we report the monitored one",
    (28, 1): "as for op 21",
    (22, 1): "the BEAM ignores the sender, and we close",
    (33, 1): "as for op 22",
    (36, 1): "the BEAM ignores the id, and we close",
}
"""The known differences, by op and by index of the invalid element (0 for a valid message)."""

CLOSED = "closed, or an invalid reply"


def messages(one, two, ref, target, alias, monitor):
    """Yield ``(index, term)`` for each valid message (index 0) and for its corrupted variants."""
    unused = Atom("")
    reason = Atom("why")
    terms = (
        (1, one, target), (2, unused, target), (3, one, target, reason), (1, two, target),
        (24, two, target), (4, one, target), (6, one, unused, Atom("target")), (7, one, target),
        (8, one, target, reason), (19, one, target, ref), (19, one, Atom("nobody"), ref),
        (20, one, target, ref), (21, one, target, monitor, reason), (22, one, target),
        (26, two, target), (28, one, target, monitor), (33, one, alias), (35, 5, one, target),
        (36, 5, one, target), (31, monitor, target, 0, one), (37, 4, one, alias),
        (37, 1, one, target),
    )  # fmt: skip
    for term in terms:
        yield 0, term
        yield len(term), (*term, 1)
        for position in range(1, len(term)):
            for wrong in INVALID_VALUES:
                yield position, (*term[:position], wrong, *term[position + 1 :])


class Prober:
    """Sends control messages to the target process of a node, and records the reactions."""

    def __init__(self, name, agreed):
        self.name = name
        self.agreed = agreed
        self.peer = None

    async def dial(self):
        entry = await lookup(NodeName(self.name).basename, "127.0.0.1")
        stream = await trio.open_tcp_stream("127.0.0.1", entry.port)
        name = unique("thrower")
        await complete_handshake(stream, name, COOKIE, self.agreed)
        self.peer = Intruder(name, stream, self.agreed)

    async def send_case(self, number):
        """Return the reaction to a message, with pids and references replaced by placeholders."""
        if self.peer is None:
            await self.dial()
        one = self.peer.pid(1)
        to = Atom("target")
        await self.peer.send(control.RegSend(one, to, (Atom("start"), one)))
        while not isinstance(started := await self.peer.receive(), control.Send):
            pass  # Skip the target's monitor signal.
        names = [one, self.peer.pid(2), self.peer.ref(1), *started.payload]
        _, term = list(messages(*names))[number]
        uses_dist_header = Flag.FRAGMENTS in self.agreed
        body = (b"\x83D\0" if uses_dist_header else b"p\x83") + encode_bare(term)
        body += (b"" if uses_dist_header else b"\x83") + encode_bare(Atom("payload"))
        reactions = ""
        try:
            await self.peer.send(body, control.RegSend(one, to, Atom("last")))
            while "Atom('last')" not in reactions:
                message = await self.peer.receive()
                reactions += (
                    f"{message.payload if isinstance(message, control.Send) else message}\n"
                )
        except EOFError, trio.BrokenResourceError, RemoteProtocolError:
            return CLOSED
        for index, name in enumerate(names):
            reactions = reactions.replace(repr(name), f"#{index}")
        return reactions

    async def close(self):
        if self.peer is not None:
            await trio.aclose_forcefully(self.peer.stream)
            self.peer = None


@pytest.mark.parametrize(
    ("agreed", "corrupt"),
    [
        (OUR_FLAGS, False),
        pytest.param(OUR_FLAGS, True, marks=pytest.mark.slow),
        pytest.param(UNFRAGMENTED_FLAGS, True, marks=pytest.mark.slow),
    ],
    ids=["valid", "corrupt-with-header", "corrupt-without-header"],
)
async def test_control_messages_match_beam(erlang, node, beam, agreed, corrupt):
    async with trio.open_nursery() as nursery:
        await beam.eval(TARGET)
        await nursery.start(run_target, node)
        probers = [Prober(node.name, agreed), Prober(beam.name, agreed)]
        for number, (position, term) in enumerate(messages(*"abcdef")):
            unknown = term[0] == 37 and int(erlang.version) < 28
            if unknown or (position and not corrupt):
                continue
            ours, theirs = [await prober.send_case(number) for prober in probers]
            assert ours == theirs or (term[0], position) in KNOWN_DIFFERENCES, term
            assert position or ours != CLOSED, term
            if CLOSED in (ours, theirs):
                for prober in probers:
                    await prober.close()
        for prober in probers:
            await prober.close()
        nursery.cancel_scope.cancel()


# These terms are large enough to be fragmented.
LARGE = [[bytes(1000), 2.5] * 80, {1: bytes(70_000), 2: (b"x" * 70_000,)}]


async def echo(term):
    return term


async def fail(term):
    raise ProcessExit(term)


@pytest.mark.parametrize("count", [10, pytest.param(scaled(100, 5000), marks=pytest.mark.slow)])
async def test_beam_accepts_any_term(erlang, count, nursery):
    """Use each term as an exit reason, an argument, a result and a group name."""
    changes = []
    async with open_stage(erlang) as stage:
        node = stage.node
        beam = stage.beam
        puppet = await stage.puppet(trap_exit=True)
        await beam.eval("{ok, _} = pg:start(pg)")
        await nursery.start(node.serve_process, "echoer", echo)
        node.subscribe(changes.append)
        for term in LARGE + random_terms(count):
            with suppress(ProcessExit):
                async with node.open_mailbox("box") as box:
                    box.join_group("pg", term)
                    code = "link(B), monitor(process, B), monitor(process, {box, node(B)})"
                    await puppet.run(code, B=box.pid)
                    raise ProcessExit(term)
            reactions = await puppet.received(3)
            assert all(terms_equal(signal[-1], normalize(term)) for signal in reactions), (
                term,
                reactions,
            )
            assert terms_equal(await node.rpc(beam.name, "erlang", "hd", [term]), normalize(term))
            with node.expose({("ours", "echo"): echo, ("ours", "fail"): fail}):
                answers = await puppet.run(
                    "[gen_server:call({echoer, N}, T), erpc:call(N, ours, echo, [T]),"
                    " try erpc:call(N, ours, fail, [T]) catch exit:{exception, R} -> R end]",
                    N=Atom(node.name),
                    T=term,
                )
            assert terms_equal(answers, [normalize(term)] * 3)
        async with node.open_mailbox() as box:
            for changed_fields in ({"creation": 1}, {"id": puppet.pid.id + 5000}):
                box.monitor(replace(puppet.pid, **changed_fields))
                assert (await box.receive()).reason is Atom("noproc")
        assert changes == []
    assert beam.log == []
