"""A changed class loses nothing: what cannot be kept fails the call, and leaves the row alone."""

from collections import Counter
from dataclasses import dataclass, field, replace
from enum import Enum
from functools import cached_property
from typing import Any, NotRequired, TypedDict
from uuid import UUID, uuid4

import attrs
import pydantic
import pytest

from barnacle_trio import RemoteError, Stored, current_node, remote
from barnacle_trio._calls.stored.states import StateCodec
from barnacle_trio._conversion import rebuilding


class Version:
    """Serves one version of a class at a time, as a deployment does."""

    def __init__(self, cluster, cls):
        self.cluster = cluster
        self.stored = stored = Stored("things", str, cls)

        @remote(shards=stored)
        async def act(key: str) -> Any:
            return self._action(stored, key)

        self.act = act

    async def run(self, action, **options):
        self._action = action
        node = await self.cluster.worker("worker", self.act)
        try:
            return await node.run(self.act.options(**options), "key")
        finally:
            await self.cluster.stop(node)

    async def put(self, state):
        await self.run(lambda stored, key: stored.__setitem__(key, state))

    async def get(self):
        states = []
        await self.run(lambda stored, key: states.append(stored.get(key)))
        return states[0]


@dataclass
class Old:
    name: str


@dataclass
class New:
    name: str
    rank: int = 0


@pytest.mark.parametrize(
    "write",
    [
        lambda stored, key: setattr(stored[key], "name", "b"),
        lambda stored, key: stored.__setitem__(key, replace(stored[key], name="b")),
        lambda stored, key: stored.__setitem__(key, Old("b")),
    ],
    ids=["in place", "copy", "unread"],
)
async def test_new_field_outlives_a_rollback_and_a_write(cluster, write):
    old, new = Version(cluster, Old), Version(cluster, New)
    await old.put(Old("a"))
    assert await new.get() == New("a")
    await new.put(New("a", 7))
    await old.run(write)
    assert await new.get() == New("b", 7)


async def test_del_drops_the_unknown_fields_too(memory_cluster):
    old, new = Version(memory_cluster, Old), Version(memory_cluster, New)
    await new.put(New("a", 7))
    await old.run(lambda stored, key: stored.__delitem__(key))
    await old.put(Old("b"))
    assert await new.get() == New("b")


@dataclass
class WithId:
    name: str
    id: UUID = field(default_factory=uuid4)


async def test_new_random_default_is_the_same_in_every_read(cluster):
    await Version(cluster, Old).put(Old("a"))
    new = Version(cluster, WithId)
    assert await new.get() == await new.get()


async def test_nested_read_saves_a_new_default(memory_cluster):
    await Version(memory_cluster, Old).put(Old("a"))
    things = Stored("things", str, WithId)

    @remote(shards=things)
    async def id_of(key: str) -> UUID:
        return things[key].id

    @remote(shards=things)
    async def ask(key: str) -> UUID:
        return await current_node().run(id_of, "key")

    node = await memory_cluster.worker("worker", id_of, ask)
    assert await node.run(ask, "other") == await node.run(ask, "other")


@dataclass
class Renamed:
    name: str
    level: int = 0


@dataclass
class Retyped:
    name: str
    rank: str = ""


class Color(Enum):
    RED = "red"


class MoreColors(Enum):
    RED = "red"
    BLUE = "blue"


@pytest.mark.parametrize(
    ("written_as", "state", "read_as", "message"),
    [
        (New, New("a", 7), Renamed, "has the field 'rank', and the class has 'level' instead"),
        (New, New("a", 7), Retyped, r"things\['key'\].rank: expected str"),
        (list[New], [New("a", 7)], list[Old], r"\[0\]: .* the field 'rank', which Old lacks"),
        (MoreColors, MoreColors.BLUE, Color, "Color"),
        (dict[str, str], {"name": "a"}, Old, "has the field"),
    ],
    ids=["renamed", "retyped", "nested", "enum", "dict"],
)
async def test_lossy_change_fails_but_del_works(cluster, written_as, state, read_as, message):
    writer, reader = Version(cluster, written_as), Version(cluster, read_as)
    await writer.put(state)
    with pytest.raises(RemoteError, match=message):
        await reader.get()
    with pytest.raises(RemoteError, match=message):
        await reader.put(None)
    assert await writer.get() == state

    await reader.run(lambda stored, key: stored.__delitem__(key))
    assert await writer.get() is None


@dataclass
class Plain:
    name: str


@dataclass
class Counting:
    name: str

    def __post_init__(self):
        self._count = 0

    @cached_property
    def length(self):
        return len(self.name)


@attrs.define(slots=False)
class Attrs:
    name: str


class BareModel(pydantic.BaseModel):
    name: str


class Model(pydantic.BaseModel):
    name: str
    age: int = pydantic.Field(default=0, ge=0)
    _count: int = 0


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("cls", [Plain, Counting, Attrs, Model, BareModel])
async def test_private_attribute_that_would_be_lost_fails_the_call(memory_cluster, cls, is_nested):
    version = Version(memory_cluster, list[cls] if is_nested else cls)
    await version.put([cls(name="a")] if is_nested else cls(name="a"))

    def count(stored, key):
        (stored[key][0] if is_nested else stored[key])._count = 1

    with pytest.raises(RemoteError, match="_count: this attribute is not a field"):
        await version.run(count)


def test_reading_a_plain_model_builds_no_copy(monkeypatch):
    class Order(pydantic.BaseModel):
        lines: list[BareModel]

    codec = StateCodec(Order)
    order = Order(lines=[BareModel(name="a")])
    data = codec.encode(order, {}, None)
    monkeypatch.delattr(rebuilding, "_compare")
    assert codec.encode(order, {}, data) == data


async def test_extra_field_of_a_model_fails_the_call(memory_cluster):
    class Open(pydantic.BaseModel, extra="allow"):
        name: str

    with pytest.raises(RemoteError, match='the extra field "rank" would be lost'):
        await Version(memory_cluster, Open).put(Open(name="a", rank=7))


async def test_attributes_that_a_load_restores_are_fine(memory_cluster):
    version = Version(memory_cluster, Counting)
    await version.put(Counting("abc"))
    assert await version.run(lambda stored, key: stored[key].length) == 3


async def test_change_in_place_that_could_not_be_loaded_is_not_saved(memory_cluster):
    class Strict(pydantic.BaseModel):
        age: int = pydantic.Field(ge=0)

    version = Version(memory_cluster, Strict)
    await version.put(Strict(age=1))
    with pytest.raises(RemoteError, match="age"):
        await version.run(lambda stored, key: setattr(stored[key], "age", -1))
    assert await version.get() == Strict(age=1)


async def test_typed_dict_may_omit_a_key_beside_an_unknown_one(memory_cluster):
    class Before(TypedDict):
        note: NotRequired[str]

    class After(Before):
        rank: NotRequired[int]

    await Version(memory_cluster, After).put({"rank": 7})
    await Version(memory_cluster, Before).put({"note": "a"})
    assert await Version(memory_cluster, After).get() == {"note": "a", "rank": 7}


@pytest.mark.parametrize(("cls", "state"), [(int | None, None), (Any, {"a": {1, (2, "b")}})])
async def test_state_of_any_annotation(memory_cluster, cls, state):
    version = Version(memory_cluster, cls)
    await version.put(state)
    assert await version.run(lambda stored, key: (key in stored, stored[key])) == (True, state)


async def test_counter_is_refused_because_it_would_become_a_dict(memory_cluster):
    with pytest.raises(RemoteError, match=r"\[0\]: this Counter would be loaded as a plain dict"):
        await Version(memory_cluster, list[dict[str, int]]).put([Counter("ab")])


async def test_unset_fields_of_a_model_stay_unset_through_a_rollback(memory_cluster):
    class Before(pydantic.BaseModel):
        name: str = ""
        email: str | None = None

    class After(Before):
        rank: int = 0
        note: str = ""

    old, new = Version(memory_cluster, Before), Version(memory_cluster, After)
    await new.put(After(rank=7))
    await old.run(lambda stored, key: setattr(stored[key], "name", "b"))
    assert (await new.get()).model_dump(exclude_unset=True) == {"name": "b", "rank": 7}


async def test_unreadable_row_is_no_listed_exception_and_hides_no_other(memory_cluster):
    await Version(memory_cluster, str).put("text")
    things = Stored("things", str, int)

    @remote(shards=things, raises=ValueError)
    async def count(key: str) -> None:
        things[key] = things.get(key, 0) + 1

    node = await memory_cluster.worker("worker", count)
    with pytest.raises(RemoteError, match="expected int"):
        await node.run(count, "key")
    await node.run(count, "later key")
    async with node.stream(things.scan) as rows:
        assert await anext(rows) == ("later key", 1)
        with pytest.raises(RemoteError, match=r"things\['key'\]: expected int"):
            await anext(rows)
