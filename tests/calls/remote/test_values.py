"""What calls add to the conversion of values: defaults, the node's limits, and logs."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Annotated, Any
from unittest.mock import Mock

import pytest
import trio
from pydantic import AfterValidator, BaseModel, Field, PositiveInt

from barnacle_trio import (
    ConfigurationError,
    ConversionError,
    ProcessDown,
    RemoteError,
    etf,
    open_node,
    remote,
)
from tests.calls.remote.shop import open_cluster, read
from tests.conversion.values import Point, atom_map
from tests.support.beam import COOKIE, unique

Points = Point | list["Points"]


def huge():
    """Return a value of a few bytes, whose term would have terabytes."""
    return [["x" * 2**20] * 1000] * 5000


async def test_ordinary_annotations():
    @remote
    async def show(numbers: Iterable[int], points: Points, note: str = None) -> str:  # noqa: RUF013
        return repr((numbers, points, note))

    async with open_cluster(show) as (caller, _):
        shown = await caller.run(show, iter([1]), [[[Point(1, 2)]]], None)
    assert shown == "([1], [[[Point(x=1, y=2)]]], None)"


async def test_result_cannot_be_an_iterable():
    async def numbers() -> Iterable[int]: ...

    async with open_cluster(workers=()) as (caller,):
        with pytest.raises(ConfigurationError, match="annotate it as list"):
            await caller.run(remote(numbers))


class Envelope(BaseModel):
    payload: BaseModel | None = None


@pytest.mark.parametrize(
    ("annotation", "location"),
    [(BaseModel, "item"), (list[BaseModel], "item"), (Envelope, "item: Envelope.payload")],
    ids=["parameter", "list", "field"],
)
async def test_base_model_is_refused_with_its_location(annotation, location):
    @remote
    async def store(item: annotation) -> None: ...

    message = rf"^store\(\): {location}: BaseModel itself has no fields"
    async with open_cluster(workers=()) as (node,):
        with pytest.raises(ConfigurationError, match=message):
            await node.serve(store)
        with pytest.raises(ConfigurationError, match=message):
            await node.run(store, None)


async def test_caller_and_worker_check_constraints():
    @remote
    async def pay(cents: PositiveInt) -> None: ...

    async with open_cluster(pay) as (caller, worker):
        with pytest.raises(ConversionError, match="cents: invalid int: Input should be greater"):
            await caller.run(pay, -5)
        with pytest.raises(RemoteError, match="greater than 0"):
            await caller.rpc(worker.name, "python", "pay", -5)


async def test_only_the_worker_refuses_for_another_exception_of_a_validator():
    def version(database):
        user = Annotated[str, AfterValidator(lambda name: database[name])]

        @remote
        async def friend_of(name: user) -> user:
            return {"ann": "bob", "bob": "eve"}[name]

        return friend_of

    friend_of = version({})  # The caller has no database.
    async with open_cluster(version({"ann": 1, "bob": 2})) as (caller, _):
        assert await caller.run(friend_of, "ann") == "bob"
        with pytest.raises(RemoteError, match="name: invalid str: KeyError"):
            await caller.run(friend_of, "eve")
        with pytest.raises(RemoteError, match="result: invalid str: KeyError"):
            await caller.run(friend_of, "bob")


@pytest.mark.parametrize("is_implemented", [False, True])
async def test_pydantic_field_as_the_default_of_a_parameter(is_implemented):
    @remote
    async def page(
        size: int = Field(10, le=100),
        start: int = Field(ge=0),
        *,
        tags: list[str] = Field(default_factory=list),  # noqa: B008
        note: str = Field(None),
    ) -> Any:
        return size, start, tags, note

    async def implementation(size, start, *, tags, note):
        return size, start, tags, note

    served = page.implement(implementation) if is_implemented else page
    async with open_cluster(served) as (caller, worker):
        assert await caller.run(page, start=0) == (10, 0, [], None)
        assert await caller.run(page, 5, 1, tags=["a"], note=None) == (5, 1, ["a"], None)
        with pytest.raises(TypeError, match="missing the argument 'start'"):
            await caller.run(page, 5)
        with pytest.raises(ConversionError, match="size: invalid int"):
            await caller.run(page, 1000, 0)
        with pytest.raises(RemoteError, match="less than or equal to 100"):
            await caller.rpc(worker.name, "python", "page", 1000, 0)


async def test_fake_of_a_function_in_a_worker_process():
    @remote(in_process=True)
    def keywords(text: str) -> list[str]:
        raise NotImplementedError

    fake = Mock(return_value=["fake"])
    async with open_cluster(keywords.implement(fake, in_process=False)) as (caller, _):
        assert await caller.run(keywords, "text") == ["fake"]
    fake.assert_called_once_with("text")


async def test_value_is_neither_logged_nor_sent_back(caplog):
    @dataclass
    class Pin:
        digits: str

        def __post_init__(self):
            int(self.digits)

    @remote
    async def log_in(pin: Pin) -> None: ...

    secret = "hunter" + "2"
    async with open_cluster(log_in) as (caller, worker):
        for term in (secret, atom_map(digits=secret)):
            with pytest.raises(RemoteError, match="pin") as caught:
                await caller.rpc(worker.name, "python", "log_in", term)
            assert secret not in repr(vars(caught.value)) + str(caught.value)
    assert "pin" in caplog.text
    assert secret not in caplog.text


async def test_result_is_not_expanded_beyond_the_limits():
    @remote(raises=(ValueError,))
    async def give() -> Any:
        return huge()

    async with open_cluster(give) as (caller, _):
        with pytest.raises(RemoteError, match=r"EncodeError.*max_message"):
            await caller.run(give)


async def test_arguments_are_not_expanded_beyond_the_limits():
    @remote
    async def take(*values: Any) -> None: ...

    @remote
    def repeat(value: Any) -> Iterator[None]: ...

    async with open_cluster(take) as (caller, _):
        with pytest.raises(etf.EncodeError, match="max_message"):
            await caller.run(take, *["x" * 2**20] * 100_000)
        with pytest.raises(etf.EncodeError, match="max_message"):
            await read(caller, repeat, huge())
        async with caller.run_many(take, [huge()]) as jobs:
            (job,) = [job async for job in jobs]
        with pytest.raises(etf.EncodeError, match="max_message"):
            _ = job.result


async def test_argument_beyond_the_limit_of_an_idle_worker_fails():
    @remote
    async def measure(data: bytes) -> int:
        return len(data)

    async with (
        open_node(unique("small"), cookie=COOKIE, max_message=100) as worker,
        open_node(unique("caller"), cookie=COOKIE) as caller,
        trio.open_nursery() as nursery,
    ):
        await nursery.start(worker.serve, measure)
        call = measure.options(node=worker.name, timeout=10)
        assert await caller.run(call, b"x") == 1
        with pytest.raises(ProcessDown, match="system_limit"):
            await caller.run(call, bytes(66_000))
        nursery.cancel_scope.cancel()


async def test_concurrent_calls_together_exceed_the_limit_of_their_worker():
    @remote
    async def measure(data: bytes) -> int:
        return len(data)

    async def call():
        assert await caller.run(function, bytes(10_000)) == 10_000

    async with (
        open_node(unique("small"), cookie=COOKIE, max_message=20_000) as worker,
        open_node(unique("caller"), cookie=COOKIE) as caller,
        trio.open_nursery() as nursery,
    ):
        await nursery.start(worker.serve, measure)
        function = measure.options(node=worker.name, timeout=10)
        await call()
        async with trio.open_nursery() as calls:
            for _ in range(30):
                calls.start_soon(call)
        nursery.cancel_scope.cancel()
