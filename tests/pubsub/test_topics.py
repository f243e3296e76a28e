"""Typed topics among Python nodes."""

import asyncio
import dataclasses
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Generic, Literal, NamedTuple, TypedDict, TypeVar

import pydantic
import pytest
import trio
import typing_extensions

from barnacle_trio import (
    Atom,
    ConfigurationError,
    ConversionError,
    MissedMessages,
    Topic,
    aio,
    from_term,
    metrics,
    open_pubsub,
    register_conversion,
    to_term,
)
from barnacle_trio.testing import open_memory_nodes
from tests.aio.loops import in_loop
from tests.support.memory_pairs import A, B

T = TypeVar("T")


@dataclass(frozen=True)
class Paid:
    order: int


@dataclass(frozen=True)
class Refunded:
    order: int
    reason: str = ""
    kind: Literal["refunded"] = "refunded"


@dataclass
class Shipped:
    order: int
    kind: Literal["shipped"] = "shipped"


@dataclass
class Ping:
    pass


class Point(NamedTuple):
    order: int


class Row(TypedDict):
    order: int


class Envelope(pydantic.BaseModel, Generic[T]):
    body: T


class Patch(pydantic.BaseModel):
    title: str | None = None
    count: int = 0
    note: str = None


class Batch(pydantic.BaseModel):
    patches: list[Patch]
    author: str = ""

    @pydantic.model_validator(mode="after")
    def touch(self):
        for patch in self.patches:
            patch.count = patch.count
        return self


PAID = Topic("t", Paid)


@pytest.fixture
async def pubsubs(a, b):
    async with open_pubsub(a, "App") as local, open_pubsub(b, "App") as remote:
        await a.connect(B)
        yield local, remote


async def unread(messages):
    await trio.sleep(1)
    received = []
    with suppress(trio.WouldBlock):
        while True:
            received.append(messages.receive_nowait())
    return received


async def transfer(pubsubs, value, sent_as, read_as):
    local, remote = pubsubs
    async with remote.subscribe(Topic("t", read_as)) as messages:
        await local.broadcast(Topic("t", sent_as), value)
        return await unread(messages)


def count_skipped(node):
    [metric] = [m for m in metrics.read_metrics(node) if m.name == "barnacle.dropped_messages"]
    [sample] = [s for s in metric.samples if s.labels == {"reason": "unconvertible"}]
    return sample.value


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (str, "app.log"),
        (str | None, None),
        (dict[str, Any], {"a": ["b", b"c"]}),
        (Paid, Paid(1)),
        (Ping, Ping()),
        (Point, Point(1)),
        (Row, {"order": 1}),
        (list[Paid], [Paid(1), Paid(2)]),
        (set[Paid], {Paid(1), Paid(2)}),
        (dict[Paid, Paid], {Paid(1): Paid(2)}),
        (Refunded | Shipped, Shipped(1)),
        (Envelope[Paid], Envelope[Paid](body=Paid(1))),
    ],
    ids=str,
)
async def test_value_arrives_as_it_was_sent(autojump_clock, pubsubs, annotation, value):
    local, remote = pubsubs
    topic = Topic("t", annotation)
    async with local.subscribe(topic) as here, remote.subscribe(topic) as there:
        await local.broadcast(topic, value)
        await local.direct_broadcast(A, topic, value)
        await local.direct_broadcast(B, topic, value)
        assert await unread(here) == await unread(there) == [value, value]


@pytest.mark.parametrize(
    ("value", "sent_as", "read_as"),
    [
        (Refunded(7), Refunded, Paid),
        (Refunded(7), Refunded | Shipped, Paid | None),
        (Paid(7), Paid, Ping),
        (Paid(7), Paid, Row),
        (Point(7), Point, Paid),
        (Patch(), Patch, Ping),
        ([Refunded(7)], list[Refunded], list[Paid]),
        (Envelope[Refunded](body=Refunded(7)), Envelope[Refunded], Envelope[Paid]),
    ],
    ids=str,
)
async def test_record_of_another_class_is_missed(
    autojump_clock, pubsubs, b, caplog, value, sent_as, read_as
):
    assert await transfer(pubsubs, value, sent_as, read_as) == [MissedMessages(1)]
    assert "got a record of the class" in caplog.text
    assert count_skipped(b) == 1


async def test_types_of_a_topic_may_differ_if_the_class_does_not(autojump_clock, pubsubs):
    assert await transfer(pubsubs, Shipped(7), Refunded | Shipped, Shipped) == [Shipped(7)]
    assert await transfer(pubsubs, Shipped(7), Shipped, Refunded | Shipped) == [Shipped(7)]

    wider = Envelope[Paid | None]
    [envelope] = await transfer(pubsubs, wider(body=Paid(7)), wider, Envelope[Paid])
    assert envelope.body == Paid(7)


async def test_versions_of_a_class_may_differ_in_a_field_with_a_default(autojump_clock, pubsubs):
    @dataclass
    class Shipped:
        order: int
        carrier: str = "post"
        kind: Literal["shipped"] = "shipped"

    older = globals()["Shipped"]
    assert await transfer(pubsubs, older(7), older, Shipped) == [Shipped(7)]
    assert await transfer(pubsubs, Shipped(7, "air"), Shipped, older) == [older(7)]


def make_dataclass(*names):
    return dataclasses.make_dataclass("Paid", [(name, int, 0) for name in names])


def make_model(*names):
    return pydantic.create_model("Paid", **dict.fromkeys(names, (int, 0)))


def make_typed_dict(*names):
    return TypedDict("Paid", dict.fromkeys(names, int), total=False)


EACH_KIND_OF_RECORD = pytest.mark.parametrize("make", [make_dataclass, make_model, make_typed_dict])


@EACH_KIND_OF_RECORD
@pytest.mark.parametrize("others", [{}, {"order": 7}], ids=str)
async def test_renamed_field_is_missed(autojump_clock, pubsubs, caplog, make, others):
    old, new = make("order", "cents"), make("order", "amount_cents")
    paid = new(amount_cents=500, **others)
    assert await transfer(pubsubs, paid, new, old) == [MissedMessages(1)]
    assert await transfer(pubsubs, [paid], list[new], list[old]) == [MissedMessages(1)]
    assert "has the field 'amount_cents' instead of 'cents'" in caplog.text


@EACH_KIND_OF_RECORD
async def test_added_field_is_no_renaming_if_another_is_unset(autojump_clock, pubsubs, make):
    old, new = make("order", "cents"), make("order", "cents", "tip")
    assert await transfer(pubsubs, new(order=7, tip=1), new, old) == [old(order=7)]
    assert await transfer(pubsubs, old(order=7), old, new) == [new(order=7)]


async def test_extra_items_are_no_renaming(autojump_clock, pubsubs):
    def make_open(*names):
        fields = dict.fromkeys(names, int)
        return typing_extensions.TypedDict("Paid", fields, total=False, extra_items=int)

    sent_as, paid = make_open("cents", "tip"), {"tip": 1, "fee": 2}
    assert await transfer(pubsubs, paid, sent_as, make_typed_dict("cents")) == [{}]
    assert await transfer(pubsubs, paid, sent_as, make_open("order")) == [paid]


@pytest.mark.parametrize(
    "fields", [{}, {"title": None}, {"count": 0}, {"title": "a", "count": 1, "note": "b"}], ids=str
)
async def test_model_keeps_which_fields_were_set(autojump_clock, pubsubs, fields):
    [[patch]] = await transfer(pubsubs, [Patch(**fields)], list[Patch], list[Patch])
    assert patch.model_dump(exclude_unset=True) == fields


async def test_validator_may_set_a_field_of_an_inner_model(autojump_clock, pubsubs):
    batch = Batch.model_construct(patches=[Patch(title="a")])
    [received] = await transfer(pubsubs, batch, Batch, Batch)
    assert received.model_dump(exclude_unset=True) == {"patches": [{"title": "a", "count": 0}]}


async def test_plain_names_and_topics_exchange_messages(autojump_clock, pubsubs):
    local, remote = pubsubs
    async with remote.subscribe("t") as plain, remote.subscribe(PAID) as typed:
        await local.broadcast(PAID, Paid(1))
        await local.broadcast("t", to_term(Paid(2), Paid))
        assert [from_term(term, Paid) for term in await unread(plain)] == [Paid(1), Paid(2)]
        assert await unread(typed) == [Paid(1), Paid(2)]


@pytest.mark.parametrize(
    "annotation", [list[int], list[float], list[list[int]], list[Any]], ids=str
)
async def test_each_subscriber_gets_its_own_value(autojump_clock, pubsubs, annotation):
    local, remote = pubsubs
    topic, value = Topic("t", annotation), [[1]] if annotation == list[list[int]] else [1]
    async with remote.subscribe(topic) as first, remote.subscribe(topic) as second:
        await local.broadcast(topic, value)
        (await first.receive()).clear()
        assert await second.receive() == value


async def test_unread_messages_are_not_converted(autojump_clock, pubsubs):
    class Counted(NamedTuple):
        number: int

    local, remote = pubsubs
    topic, loaded = Topic("t", Counted), []
    register_conversion(Counted, int, dump=lambda value: value.number, load=loaded.append)
    async with remote.subscribe(topic) as messages:
        for number in range(3):
            await local.broadcast(topic, Counted(number))
        await trio.sleep(1)
        await messages.receive()
    assert loaded == [0]


async def test_wrong_value_is_not_sent(autojump_clock, pubsubs):
    local, remote = pubsubs
    async with remote.subscribe("t") as messages:
        with pytest.raises(ConversionError, match="expected Paid"):
            await local.broadcast(PAID, Refunded(1))
        assert await unread(messages) == []


async def test_misfits_are_reported_counted_and_logged_for_each_topic(
    autojump_clock, pubsubs, b, caplog
):
    @dataclass(frozen=True)
    class Login:
        password: str

        def __hash__(self):
            raise KeyError(self.password)

    local, remote = pubsubs
    async with (
        remote.subscribe(Topic("t", Ping)) as pings,
        remote.subscribe(Topic("logins", set[Login])) as secrets,
    ):
        await local.broadcast_event("t", "presence_diff", {})
        await local.broadcast("t", 1)
        await local.broadcast("t", {Atom("__python__"): [b"Ping", []]})
        await local.broadcast(Topic("t", Ping), Ping())
        await local.broadcast("logins", [{"password": "hunter2"}])
        assert await unread(pings) == [MissedMessages(1), Ping(), MissedMessages(2)]
        assert await unread(secrets) == [MissedMessages(1)]

    assert count_skipped(b) == 4
    assert ["'logins'" in record.getMessage() for record in caplog.records] == [False, True]
    assert "hunter2" not in caplog.text


async def test_buffered_misfits_share_a_report_after_the_last_one(autojump_clock, pubsubs):
    local, remote = pubsubs
    async with remote.subscribe(Topic("t", int)) as messages:
        for message in 1, "misfit", 2, "misfit", 3, "misfit":
            await local.broadcast("t", message)
        await trio.sleep(1)
        assert [await messages.receive() for _ in range(4)] == [1, MissedMessages(1), 2, 3]

        with trio.CancelScope() as scope:
            scope.cancel()
            await messages.receive()
        assert await messages.receive() == MissedMessages(2)

        for message in 4, "misfit", 5:
            await local.broadcast("t", message)
        assert await unread(messages) == [4, MissedMessages(1), 5]


async def test_subscriber_that_reloads_keeps_up_with_misfits(autojump_clock, pubsubs, nursery):
    async def publish():
        for _ in range(300):
            await local.broadcast("t", "misfit")
            await local.broadcast("t", trio.current_time())
            await trio.sleep(0.02)

    local, remote = pubsubs
    async with remote.subscribe(Topic("t", float)) as messages:
        nursery.start_soon(publish)
        delays, missed = [], 0
        with trio.move_on_after(100):
            async for message in messages:
                if isinstance(message, MissedMessages):
                    missed += message.count
                    await trio.sleep(0.2)
                else:
                    delays.append(trio.current_time() - message)
    assert len(delays) == missed == 300
    assert max(delays) < 1


async def test_slow_subscriber_gets_missed_messages(autojump_clock, pubsubs):
    local, remote = pubsubs
    async with remote.subscribe(PAID, max_buffer_size=2) as messages:
        for number in range(5):
            await local.broadcast(PAID, Paid(number))
        await trio.sleep(1)
        received = [await messages.receive() for _ in range(3)]
        assert received == [Paid(0), Paid(1), MissedMessages(3)]
        await messages.aclose()
        with pytest.raises(trio.ClosedResourceError):
            await messages.receive()


async def test_invalid_topics(autojump_clock, pubsubs):
    local, _remote = pubsubs
    with pytest.raises(ConfigurationError, match="name must be a str"):
        Topic(b"t", int)
    with pytest.raises(ConfigurationError, match="not a supported annotation"):
        Topic("t", object())
    with pytest.raises(ConfigurationError, match="a Topic or a str"):
        await local.broadcast(Paid, Paid(1))
    with pytest.raises(ConfigurationError, match="topic must be a str"):
        await local.broadcast_event(PAID, "event", {})


@in_loop
async def test_asyncio_subscriber_loses_nothing_to_timeouts_or_the_close():
    async with (
        open_memory_nodes(A) as (node,),
        aio.open_pubsub(node, "App") as pubsub,
        pubsub.subscribe(PAID) as messages,
    ):
        await pubsub.broadcast("t", "misfit")
        assert await messages.receive() == MissedMessages(1)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(messages.receive(), 0.01)

        for number in range(3):
            await pubsub.broadcast(PAID, Paid(number))
            await pubsub.broadcast("t", "misfit")
        assert messages.receive_nowait() == Paid(0)
        await node.drain()
        assert [message async for message in messages] == [
            MissedMessages(1),
            Paid(1),
            Paid(2),
            MissedMessages(2),
        ]
