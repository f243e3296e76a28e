"""What a caller learns about an exception on another node."""

import traceback
from collections.abc import AsyncIterator
from dataclasses import dataclass

import pytest
import trio

from barnacle_trio import Atom, ProcessDown, RemoteError, remote
from barnacle_trio._execution.stacks import from_stack
from tests.calls.remote.shop import ONE, ORDER, TWO, Order, OutOfStock, discount, open_cluster, read


def price_of(item):
    return {}[item]


@remote
async def fail(_argument=None) -> None:
    try:
        price_of("fig")
    except KeyError as error:
        raise ValueError("no price " + "x" * 2000 + " at all") from error


async def fail_stream(argument):
    yield await fail(argument)


CALLS = {
    "run": lambda node: node.run(fail),
    "typed stream": lambda node: read(node, remote(fail_stream), 1),
    "erpc": lambda node: node.rpc(ONE, "python", "fail"),
    "rpc": lambda node: node.rpc(ONE, "m", "fail"),
    "job": lambda node: node.run_job("fail", 1),
    "stream": lambda node: read(node, "failing", 1),
}


@pytest.mark.parametrize("way", CALLS)
async def test_remote_traceback(way, nursery):
    async with open_cluster(fail, remote(fail_stream)) as (caller, worker):
        await nursery.start(worker.serve_jobs, "fail", fail.implementation)
        await nursery.start(worker.serve_stream, "failing", fail_stream)
        with (
            worker.expose({("m", "fail"): fail.implementation}),
            pytest.raises(RemoteError) as caught,
        ):
            await CALLS[way](caller)

    error = caught.value
    assert (error.type_name, error.node) == ("ValueError", ONE)
    assert error.message == "no price " + "x" * 2000 + " at all"
    assert error.reason[:2] == (Atom("python_error"), b"ValueError")
    assert "in price_of\n    return {}[item]\nKeyError: 'fig'" in error.traceback
    assert "in fail\n    raise ValueError(" in error.traceback
    assert error.traceback in "".join(traceback.format_exception(error))


@pytest.mark.parametrize("way", ["run", "rpc"])
async def test_error_names_the_node_where_it_began(way, nursery):
    @remote
    async def outer() -> None:
        await middle.run(fail.options(node=TWO))

    async with open_cluster(fail, outer, workers=(ONE, TWO)) as (caller, middle, _):
        call = {
            "run": lambda: caller.run(outer.options(node=ONE)),
            "rpc": lambda: caller.rpc(ONE, "python", "outer"),
        }
        with pytest.raises(RemoteError) as caught:
            await call[way]()

    error = caught.value
    assert (error.type_name, error.node) == ("ValueError", TWO)
    assert error.traceback.index("in outer") < error.traceback.rindex("in fail")


async def test_exit_reason_names_the_local_exception(a, b, nursery):
    async def relay(_request):
        await b.rpc(a.name, "m", "fail")

    pid = await nursery.start(b.serve_process, None, relay)
    with a.expose({("m", "fail"): fail.implementation}), pytest.raises(ProcessDown) as caught:
        await a.call(pid, 1)
    assert caught.value.reason[1] == b"barnacle_trio.RemoteError"


async def test_rpc_errors_name_their_cause(a, b):
    async def two_fail():
        await trio.lowlevel.checkpoint()
        raise ExceptionGroup("two", [KeyError("a"), OSError("disk full\x1b[2J")])

    async def typo():
        await b.rpc(a.name, "m", "iner")

    functions = {("m", "two"): two_fail, ("m", "typo"): typo, ("m", "price"): price_of}
    with b.expose(functions):
        for name, message in {
            "prize": f"error: (erpc, notsup): the node does not expose m:prize (at {b.name})",
            "typo": f"error: (erpc, notsup): the node does not expose m:iner (at {a.name})",
            "price": f"error: undef: m:price takes 1 argument, got 0 (at {b.name})",
        }.items():
            with pytest.raises(RemoteError) as caught:
                await a.rpc(b.name, "m", name)
            assert str(caught.value) == message

        with pytest.raises(RemoteError) as caught:
            await a.rpc(b.name, "m", "two")
    assert "KeyError: 'a'" in caught.value.traceback
    assert "OSError: disk full\\x1b[2J" in caught.value.traceback


@pytest.mark.parametrize(
    "location",
    [
        [(Atom("file"), [-1])],
        [(Atom("file"), 7), (Atom("failure"), [])],
        [(Atom("file"), [97]), (Atom("line"), b"x")],
        [([], []), 1],
    ],
)
def test_malformed_stack_entries_are_ignored(location):
    reason = (Atom("python_error"), b"KeyError", b"k")
    failure = from_stack(reason, [1, (Atom("python"), Atom("f"), 0, location)])
    assert failure is None or failure.frames == ()


async def test_declared_exception_is_rebuilt_and_not_retried(caplog):
    async with open_cluster(discount) as (caller, worker):
        with pytest.raises(OutOfStock, match=r"^500 missing for Ann$") as caught:
            await caller.run(discount.options(retries=3), ORDER, percent=500)
        assert worker.status().processes.jobs["remote:discount"].done == 1

    assert (caught.value.order, caught.value.missing) == (ORDER, 500)
    assert caught.value.__cause__.node == ONE
    assert "raise OutOfStock(order, percent)" in "".join(traceback.format_exception(caught.value))
    assert caplog.messages == []


@dataclass(slots=True)
class Rejected(Exception):
    order: Order
    reason: str = "none"


class Unsendable(Exception):
    def __init__(self):
        self.lock = trio.Lock()


class SpecialKeyError(KeyError):
    pass


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (Rejected(ORDER, "late"), Rejected(ORDER, "late")),
        (ExceptionGroup("nursery", [KeyError("k")]), KeyError("k")),
        (SpecialKeyError("k"), KeyError("k")),
        (OSError(2, "No such file"), FileNotFoundError(2, "No such file")),
        (Unsendable(), None),
        (KeyError(list(range(100_000))), None),
        (ValueError("not listed"), None),
    ],
)
async def test_kinds_of_declared_exceptions(error, expected):
    @remote(raises=(Rejected, Unsendable, KeyError, OSError))
    async def throw() -> None:
        raise error

    async with open_cluster(throw) as (caller, _):
        with pytest.raises(RemoteError if expected is None else type(expected)) as caught:
            await caller.run(throw)
    if expected is not None:
        assert (repr(caught.value), caught.value.args) == (repr(expected), expected.args)


async def test_exception_that_the_caller_cannot_rebuild():
    class OutOfStock(Exception):  # The caller has another version of the class.
        missing: str

    async with open_cluster(discount) as (caller, _):
        for raises in (OutOfStock, ()):
            with pytest.raises(RemoteError, match="500 missing for Ann"):
                await caller.run(remote(discount.implementation, raises=raises), ORDER, percent=500)


async def test_exception_is_declared_only_for_the_function_that_lists_it(caplog):
    @remote
    async def checkout() -> None:
        await worker.run(discount, ORDER, percent=101)

    async with open_cluster(discount, checkout) as (caller, worker):
        with pytest.raises(RemoteError, match="OutOfStock"):
            await caller.run(checkout)
    assert "[remote:checkout] a call failed" in caplog.text


async def test_declared_exception_does_not_count_as_a_failure():
    async with open_cluster(discount, fail) as (caller, worker):
        with pytest.raises(OutOfStock):
            await caller.run(discount, ORDER, percent=101)
        with pytest.raises(RemoteError):
            await caller.run(fail)

        jobs = worker.status().processes.jobs
    assert (jobs["remote:discount"].done, jobs["remote:discount"].failed) == (1, 0)
    assert (jobs["remote:fail"].done, jobs["remote:fail"].failed) == (0, 1)


async def test_function_name_cannot_forge_a_log_line(autojump_clock, caplog):
    name = "price\nERROR forged"

    @remote(name=name)
    async def price(item: int) -> int:
        return "no int"

    @remote(name=f"{name} stream")
    async def prices() -> AsyncIterator[int]:
        yield "no int"

    @remote(name=f"{name} missing")
    async def missing() -> None: ...

    caplog.set_level("DEBUG")
    async with open_cluster(price, prices) as (caller, _):
        for attempt in (
            lambda: caller.run(price, 1),
            lambda: caller.run(price),
            lambda: caller.rpc(ONE, "python", name, "x"),
            lambda: read(caller, prices),
            lambda: caller.run(prices),
            lambda: read(caller, price, 1),
            lambda: caller.run(missing.options(timeout=10)),
            lambda: caller.run(missing.options(node=ONE)),
        ):
            with pytest.raises(Exception, match=r"price\\nERROR forged") as caught:
                await attempt()
            assert name not in "".join(traceback.format_exception(caught.value))

    assert r"[remote:price\nERROR forged] a call failed" in caplog.text
    assert name not in caplog.text + repr(price)
