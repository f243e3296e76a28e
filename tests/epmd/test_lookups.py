"""Concurrent lookups share queries and lists of names."""

import math
from collections import Counter

import pytest
import trio

from barnacle_trio import NodeName, PeerUnreachable
from barnacle_trio.epmd import Epmd, PortEntry, open_registration
from barnacle_trio.epmd import _wire as wire
from barnacle_trio.epmd._lookups import MAX_SINGLE_QUERIES, HostLookups
from tests.support.epmd_lab import alive, real_epmd, register, stand_in

NODE_COUNT = 40
ALL_PORTS = {number: 1000 + number for number in range(NODE_COUNT)}


def node(number):
    return NodeName(f"n{number}@127.0.0.1")


class FakePortMapper:
    """Counts requests and responds after a delay. Node n7 has port 1007."""

    def __init__(self, names=NODE_COUNT, *, delay=0.0, serves_lists=True):
        self.entries = {f"n{i}": PortEntry(name=f"n{i}", port=1000 + i) for i in range(names)}
        self.delay = delay
        self.serves_lists = serves_lists
        self.requests = Counter()

    async def serve(self, nursery):
        self.port = await stand_in(nursery, self._answer)
        return Epmd(port=self.port)

    async def _answer(self, stream, data):
        if data:
            tag, name = data[2:3], data[3:].decode()
            self.requests[tag] += 1
            await trio.sleep(self.delay)
            if tag == wire.PORT2_REQ:
                answer = wire.encode_port_response(self.entries.get(name))
            elif self.serves_lists:
                answer = wire.encode_names_response(self.port, self.entries.values())
            else:
                answer = b""
            await stream.send_all(answer)


async def look_up(mapper, numbers):
    found = {}

    async def find(number):
        try:
            found[number] = await mapper.lookup(node(number))
        except PeerUnreachable as error:
            if "not registered" not in str(error):
                raise
            found[number] = None

    async with trio.open_nursery() as nursery:
        for number in numbers:
            nursery.start_soon(find, number)
    return found


@pytest.mark.parametrize(
    ("options", "numbers", "by_name", "lists"),
    [
        ({}, range(MAX_SINGLE_QUERIES), MAX_SINGLE_QUERIES, 0),
        ({}, range(NODE_COUNT + 1), MAX_SINGLE_QUERIES, 1),
        ({"serves_lists": False}, range(NODE_COUNT + 1), NODE_COUNT + 1, 1),
        ({"names": 50_000}, [*range(NODE_COUNT), 49_999], NODE_COUNT + 1, 1),
    ],
    ids=["few lookups", "many lookups", "list refused", "list too long"],
)
async def test_lookup_request_counts(options, numbers, by_name, lists, nursery):
    fake = FakePortMapper(**options)
    mapper = await fake.serve(nursery)
    listed = fake.entries.keys()
    expected = {number: 1000 + number if f"n{number}" in listed else None for number in numbers}
    assert await look_up(mapper, numbers) == expected
    assert fake.requests == Counter({wire.PORT2_REQ: by_name, wire.NAMES_REQ: lists})


async def test_cancelled_lookup_spares_others(autojump_clock, nursery):
    fake = FakePortMapper(delay=2)
    mapper = await fake.serve(nursery)
    found = {}

    async def look_up_late():
        found.update(await look_up(mapper, range(NODE_COUNT)))

    async with trio.open_nursery() as late, trio.open_nursery() as giving_up:
        giving_up.start_soon(look_up, mapper, range(NODE_COUNT))
        await trio.sleep(1)
        late.start_soon(look_up_late)
        await trio.sleep(0.5)
        giving_up.cancel_scope.cancel()
    assert found == ALL_PORTS
    assert fake.requests[wire.NAMES_REQ] == 2


async def test_late_node_gets_fresh_list(autojump_clock, nursery):
    fake = FakePortMapper(delay=2)
    mapper = await fake.serve(nursery)
    async with trio.open_nursery() as looking:
        looking.start_soon(look_up, mapper, range(NODE_COUNT))
        await trio.sleep(1)
        del fake.entries["n7"]
        fake.entries["late"] = PortEntry(name="late", port=7)
        assert await mapper.lookup(NodeName("late@127.0.0.1")) == 7


async def test_slow_port_mapper_is_awaited(autojump_clock, nursery):
    mapper = await FakePortMapper(delay=4).serve(nursery)
    async with trio.open_nursery() as looking:
        looking.start_soon(look_up, mapper, range(NODE_COUNT))
        await trio.sleep(1)
        assert await look_up(mapper, range(NODE_COUNT + 1)) == ALL_PORTS | {NODE_COUNT: None}
        assert trio.current_time() == pytest.approx(8, abs=0.1), (
            "the missing node needs a second list"
        )


async def test_lookups_time_out_after_5s(autojump_clock, nursery):
    mapper = await FakePortMapper(delay=1000).serve(nursery)
    durations = []

    async def fail(number):
        start = trio.current_time()
        with pytest.raises(PeerUnreachable, match="did not answer within 5 s"):
            await mapper.lookup(node(number))
        durations.append(trio.current_time() - start)

    async with trio.open_nursery() as looking:
        for number in range(NODE_COUNT):
            looking.start_soon(fail, number)
            await trio.sleep(0.1)
    assert durations == pytest.approx([5] * NODE_COUNT, abs=0.1)


async def test_forged_list_line_is_ignored(port):
    async with real_epmd(port), open_registration("n0", 1000, port=port):
        forger, answer = await register(port, alive(b"x at port 1\nname n0", 6666))
        async with forger:
            assert answer.startswith(b"v\0")
            assert (await look_up(Epmd(port=port), range(20)))[0] == 1000


async def test_recall_uses_cached_list(autojump_clock, nursery):
    fake = FakePortMapper()
    mapper = await fake.serve(nursery)
    assert mapper._recall(node(7)) is None, "no list has been fetched"
    await look_up(mapper, range(2 * MAX_SINGLE_QUERIES + 1))
    assert fake.requests[wire.NAMES_REQ] == 1
    assert mapper._recall(node(27)) == 1027
    assert mapper._recall(node(27)) is None, "a cached port is used only once"
    assert mapper._recall(node(NODE_COUNT)) is None, "absence is not cached"
    await trio.sleep(60)
    assert mapper._recall(node(28)) is None


async def test_absence_is_not_cached(nursery):
    fake = FakePortMapper()
    mapper = await fake.serve(nursery)
    for _ in range(4 * MAX_SINGLE_QUERIES):  # repeated dials of a node that is down
        assert mapper._recall(node(NODE_COUNT)) is None
        with pytest.raises(PeerUnreachable):
            await mapper.lookup(node(NODE_COUNT))
    assert fake.requests[wire.NAMES_REQ]


async def time_out_lookups(lookups):
    """Run many concurrent lookups, and expect all of them to time out."""

    async def look_up(number):
        with pytest.raises(PeerUnreachable):
            await lookups.port_of(f"n{number}")

    async with trio.open_nursery() as dials:
        for number in range(NODE_COUNT):
            dials.start_soon(look_up, number)


async def test_late_list_is_reused(autojump_clock, nursery):
    fake = FakePortMapper(delay=20)
    await fake.serve(nursery)
    lookups = HostLookups(fake.port, [nursery], "127.0.0.1")
    for _ in range(3):
        await time_out_lookups(lookups)
    await trio.sleep(6)
    assert lookups.recall("n30") == 1030
    assert fake.requests == {wire.NAMES_REQ: 1, wire.PORT2_REQ: 3 * MAX_SINGLE_QUERIES}


async def test_lost_list_request_is_replaced(autojump_clock, nursery):
    fake = FakePortMapper(delay=math.inf)
    await fake.serve(nursery)
    lookups = HostLookups(fake.port, [nursery], "127.0.0.1")
    await time_out_lookups(lookups)
    await trio.sleep(1)
    fake.delay = 0  # the host is back, but the pending request is lost
    await lookups.port_of("n1")
    async with trio.open_nursery() as dials:
        for number in range(NODE_COUNT):
            dials.start_soon(lookups.port_of, f"n{number}")
    assert trio.current_time() < 7
