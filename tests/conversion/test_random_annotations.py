"""In random programs with nested annotations, each value arrives equal and with its type."""

import dataclasses
from collections.abc import Mapping

import attrs
import pytest
from pydantic import BaseModel

from barnacle_trio import Topic, open_pubsub
from tests.calls.remote.shop import open_cluster, read
from tests.conversion.modules import open_module
from tests.conversion.random_programs import Writer
from tests.conversion.values import round_trip
from tests.support.scale import scaled


def describe(value):
    """Return a form of a value that is equal only if the types are, at every level."""
    cls = type(value)
    if isinstance(value, BaseModel):
        generic = cls.__pydantic_generic_metadata__  # Two classes can both be `Page[int]`.
        return generic["origin"] or cls, generic["args"], describe(dict(value))
    if dataclasses.is_dataclass(cls):
        return cls, describe(vars(value))
    if attrs.has(cls):
        return cls, describe(attrs.asdict(value, recurse=False))
    if isinstance(value, Mapping):
        return cls, {describe(key): describe(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return cls, list(map(describe, value))
    return cls, repr(value)


@pytest.mark.parametrize(
    "seed",
    [
        *range(10),
        *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(10, scaled(40, 2000))),
    ],
)
async def test_values_arrive_with_their_types(seed):
    program = Writer(seed).program()
    print(program)  # A failure shows it.

    with open_module(program, quoted=seed % 2 == 1) as module:
        topic = Topic("values", module.A)
        async with (
            open_cluster(module.echo, module.repeat) as (caller, _),
            open_pubsub(caller, "bus") as pubsub,
            pubsub.subscribe(topic) as messages,
        ):
            for value in module.VALUES:
                await pubsub.broadcast(topic, value)
                received = [
                    *(round_trip(value, module.A, style) for style in module.STYLES),
                    await caller.run(module.echo, value),
                    *await read(caller, module.repeat, value),
                    await messages.receive(),
                ]
                assert list(map(describe, received)) == [describe(value)] * len(received)
