"""Defining, serving and calling remote functions. Tests in virtual time use async functions."""

import functools
import inspect
import pickle  # noqa: TID251 - only the tests' own pickles are loaded
from collections.abc import Iterator

import pytest
import trio

from barnacle_trio import (
    DYNAMIC_NAME,
    Atom,
    ConfigurationError,
    ConnectError,
    ConversionError,
    ProcessDown,
    RemoteError,
    open_node,
    remote,
)
from barnacle_trio._node.node import runtime_of
from barnacle_trio.testing import MemoryNetwork, open_memory_nodes
from tests.calls.remote.shop import (
    CALLER,
    ONE,
    ORDER,
    TWO,
    Order,
    discount,
    nap,
    open_cluster,
    tokens,
)


def test_direct_call_refuses_only_the_option_node():
    assert discount.options(timeout=1, retries=2)(ORDER, percent=50).total == 100
    with pytest.raises(ConfigurationError, match=f"not on {ONE}.*node.run"):
        discount.options(node=ONE)(ORDER, percent=50)


def test_decorated_function_looks_like_the_original():
    assert discount(ORDER, percent=50).total == 100
    assert discount.__name__ == discount.name == "discount"
    assert list(inspect.signature(discount).parameters) == ["order", "percent"]
    assert pickle.loads(pickle.dumps(discount.options(retries=1)))(ORDER).total == 180  # noqa: S301


@pytest.mark.parametrize(
    ("args", "kwargs", "kind", "message"),
    [
        ((), {}, TypeError, "missing the argument 'order'"),
        ((ORDER, 5), {}, TypeError, "expected at most 1 positional argument(s), got 2"),
        ((ORDER,), {"order": ORDER}, TypeError, "multiple values for the argument 'order'"),
        ((ORDER,), {"procent": 5}, TypeError, "unexpected keyword argument 'procent'"),
        ((Order("Ann", "abc"),), {}, ConversionError, "order.total: expected Decimal, got"),
        ((ORDER,), {"percent": 1.5}, ConversionError, "percent: expected int, got"),
    ],
)
async def test_bad_arguments_fail_without_any_worker(single_node, args, kwargs, kind, message):
    with pytest.raises(kind) as caught:
        await single_node.run(discount, *args, **kwargs)
    assert str(caught.value).startswith(f"discount(): {message}")


async def test_worker_checks_arguments():
    @remote(name="discount")
    def other_version(order: str) -> str: ...

    async with open_cluster(discount) as (caller, _):
        with pytest.raises(RemoteError, match="the argument 'order' has a different type"):
            await caller.run(other_version, "x")
        with pytest.raises(RemoteError, match=r"discount\(\): order: expected Order"):
            await caller.run_job("remote:discount", {Atom("args"): ["x"]})
        with pytest.raises(RemoteError, match="expected a map with the list `args`"):
            await caller.run_job("remote:discount", [1])


async def test_misuse_is_explained(single_node):
    @remote
    def connect(lock: trio.Lock) -> None: ...

    @remote
    def unknown(order: "Missing") -> None: ...  # noqa: F821

    node = single_node
    for attempt, message in [
        (lambda: node.serve(len), "decorated with @remote"),
        (lambda: node.serve(nap, connect), r"connect\(\): lock: "),
        (lambda: node.run(connect, None), r"connect\(\): lock: "),
        (lambda: node.run(unknown, None), r"unknown\(\): cannot evaluate .*Missing"),
        (lambda: node.serve(nap, nap), "only one function named 'nap'"),
        (node.serve, "at least one"),
        (lambda: node.expose(len), "not a decorator"),
        (lambda: remote("name"), "keyword"),
        (lambda: remote(lambda: 1), "pass name="),
        (lambda: remote(raises=[int]), "exception classes"),
        (lambda: remote(max_concurrent=0), "max_concurrent"),
        (lambda: remote(style="erlang"), "style"),
        (lambda: remote(Order.__eq__), "without `self`"),
        (lambda: nap.options(timeout=0), "timeout"),
        (lambda: discount.implement(lambda order: order), "must accept all its parameters"),
    ]:
        with pytest.raises(ConfigurationError, match=message):
            await attempt()
    assert await node.group_names("pg") == []


async def test_names_have_their_own_namespace_and_are_served_once(single_node, nursery):
    await nursery.start(single_node.serve_jobs, "nap", len)
    async with trio.open_nursery() as first:
        await first.start(single_node.serve, nap)
        with pytest.raises(ConfigurationError, match="only one function named 'nap'"):
            await single_node.serve(remote(name="nap")(tokens.implementation))
        first.cancel_scope.cancel()

    await nursery.start(single_node.serve, nap)
    assert await single_node.run(nap, 0) == 0


async def test_declare_and_implement():
    @remote
    def scale(value: int, factor: int = 2, *, offset: int = 1) -> int:
        raise NotImplementedError

    class Model:
        async def predict(self, x, k, *, offset):
            return x * k + offset

    def passing(function):
        return functools.wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))

    model = Model()
    for implementation in (
        model.predict,
        passing(model.predict),
        lambda x, k, offset: x * k + offset,
        lambda x, k, offset: model.predict(x, k, offset=offset),
    ):
        async with open_cluster(scale.implement(implementation)) as (caller, _):
            assert await caller.run(scale, value=10) == 21

    async with open_cluster(scale) as (caller, _):
        with pytest.raises(RemoteError, match=r"only declared.*scale.implement"):
            await caller.run(scale, 10)


async def test_generator_cannot_implement_a_plain_declaration(single_node):
    def generate(seconds) -> Iterator[float]:
        yield seconds

    with pytest.raises(ConfigurationError, match="yields, but its declaration does not"):
        await single_node.serve(nap.implement(generate))


async def test_gleam_style():
    class Refused(Exception):
        def __init__(self, why: str):
            self.why = why

    @remote(style="gleam", raises=Refused)
    async def first(items: list[int]) -> int | None:
        if len(items) > 1:
            raise Refused("too long")
        return items[0] if items else None

    async with open_cluster(first) as (caller, _):
        assert await caller.run(first, []) is None
        assert await caller.rpc(ONE, "python", "first", [7]) == (Atom("some"), 7)
        with pytest.raises(Refused) as caught:
            await caller.run(first, [1, 2])
        assert caught.value.why == "too long"

        with pytest.raises(RemoteError) as caught:
            await caller.rpc(ONE, "python", "first", [1, 2])
        details = dict(caught.value.stack[0][3])[Atom("failure")]
        assert details[Atom("raised")][Atom("record")] == (Atom("refused"), b"too long")


@pytest.mark.parametrize(("max_concurrent", "seconds"), [(None, 2), (50, 3)])
async def test_max_concurrent_includes_erpc(autojump_clock, max_concurrent, seconds):
    limited = remote(nap.implementation, max_concurrent=max_concurrent)
    async with open_cluster(limited) as (caller, _):
        start = trio.current_time()
        async with trio.open_nursery() as nursery:
            for _ in range(60):
                nursery.start_soon(caller.run, limited, 1)
                nursery.start_soon(caller.rpc, ONE, "python", "nap", 1)
        assert trio.current_time() - start == pytest.approx(seconds, abs=0.5)


async def test_default_concurrency_of_a_plain_function_is_one():
    async with open_cluster(discount) as (caller, _):
        await caller.run(discount, ORDER)
        assert len(await caller.group_members("pg", Atom("remote:discount"))) == 1


async def test_erpc_keywords(stage, nursery):
    node, beam = stage.node, stage.beam
    await nursery.start(node.serve, discount)
    total = "#{'__struct__' => 'Elixir.Decimal', sign => 1, coef => 200, exp => 0}"
    order = f'#{{customer => <<"Ann">>, total => {total}}}'
    call = f"erpc:call('{node.name}', python, discount, [{order}"
    coefficient = "maps:get(coef, maps:get(total, {}))"

    assert await beam.eval(coefficient.format(call + "])")) == "180"
    assert await beam.eval(coefficient.format(call + ", [{percent, 5}]])")) == "190"
    assert "unexpected keyword argument 'pct'" in await beam.eval(call + ", [{pct, 5}]])")
    assert "[{python,discount,0,[{file," in await beam.eval(call + ", [{percent, 500}]])")


async def test_timeout_covers_waiting_and_cancels_the_call(autojump_clock):
    cancelled = trio.Event()

    @remote(max_concurrent=1)
    async def forever() -> None:
        try:
            await trio.sleep_forever()
        finally:
            cancelled.set()

    async with open_cluster(forever) as (caller, _), trio.open_nursery() as nursery:
        with pytest.raises(TimeoutError, match=r"^forever\(\) did not finish within 5 s$"):
            await caller.run(forever.options(timeout=5, retries=3))
        await cancelled.wait()

        nursery.start_soon(caller.run, forever)
        await trio.sleep(1)
        start = trio.current_time()
        with pytest.raises(TimeoutError):
            await caller.run(forever.options(timeout=5).options(retries=1))
        assert trio.current_time() - start == pytest.approx(5)
        nursery.cancel_scope.cancel()


async def test_call_waits_for_a_worker(autojump_clock, caplog):
    missing = "no connected node serves it (served: 'discount', 'tokens' as a stream)"
    async with open_cluster(discount, tokens) as (caller, worker), trio.open_nursery() as nursery:
        with pytest.raises(TimeoutError) as caught:
            await caller.run(nap.options(timeout=10), 0)
        assert str(caught.value) == f"nap() did not finish within 10 s: {missing}"
        assert caplog.messages == [f"calls of nap() are waiting: {missing}"]

        async def serve_later():
            await trio.sleep(60)
            await worker.serve(nap)

        nursery.start_soon(serve_later)
        assert await caller.run(nap, 1) == 1
        nursery.cancel_scope.cancel()


async def test_stalled_node_is_not_said_to_serve_nothing(network, autojump_clock):
    async with (
        network.open_node(CALLER) as caller,
        network.open_node(ONE) as worker,
        trio.open_nursery() as nursery,
    ):
        await nursery.start(worker.serve, nap)
        await caller.connect(ONE)
        network.cut(CALLER, ONE)
        with pytest.raises(ProcessDown, match=f"{ONE} has not reported yet what it serves"):
            await caller.run(nap.options(node=ONE), 0)

        network.heal(CALLER, ONE)
        await trio.sleep(5)
        assert await caller.run(nap.options(node=ONE), 0) == 0
        nursery.cancel_scope.cancel()


async def test_node_that_has_replied_is_said_to_serve_nothing(network, autojump_clock):
    """A client keeps asking a node without workers, so one of its requests is often pending."""
    async with network.open_node(CALLER, hidden=True) as caller, network.open_node(ONE):
        await caller.connect(ONE)
        for _ in range(2):
            with pytest.raises(ProcessDown, match=r"does not serve it \(served: none\)"):
                await caller.run(nap.options(node=ONE), 0)
            network.cut(CALLER, ONE)


async def test_option_node(autojump_clock):
    @remote
    async def where() -> str: ...

    async def name_of(node):
        return node.name

    async with (
        open_memory_nodes(CALLER, ONE, TWO) as (caller, *workers),
        trio.open_nursery() as nursery,
    ):
        for node in workers:
            await nursery.start(node.serve, where.implement(functools.partial(name_of, node)))
        await nursery.start(workers[0].serve, nap)

        for name in [ONE, TWO] * 5:  # The first call to each node connects to it.
            assert await caller.run(where.options(node=name)) == name
        for _ in range(2):
            with pytest.raises(ProcessDown) as caught:
                await caller.run(nap.options(node=TWO), 0)
            assert str(caught.value) == (
                "cannot call nap(): two@h does not serve it (served: 'where')"
            )
        with pytest.raises(ConnectError):
            await caller.run(where.options(node="nobody@h"))

        await caller.disconnect(ONE)
        assert list(runtime_of(caller).caller._routes) == [TWO]
        assert await caller.run(where.options(node=ONE)) == ONE
        nursery.cancel_scope.cancel()


async def test_hidden_node_with_a_dynamic_name(epmd_port, monkeypatch, nursery):
    monkeypatch.setenv("ERL_EPMD_PORT", str(epmd_port))
    async with (
        open_node("worker@127.0.0.1", cookie="my_cookie") as worker,
        open_node(DYNAMIC_NAME, cookie="my_cookie", hidden=True) as client,
    ):
        await client.connect(worker.name)
        await nursery.start(worker.serve, nap, tokens)

        assert await client.run(nap, 0) == 0
        async with client.run_many(nap, [0, 0]) as done:
            assert [job.result async for job in done] == [0, 0]
        async with client.stream(tokens, "a b") as items:
            assert [item async for item in items] == ["a", "b"]


async def test_run_many_yields_calls_as_they_finish_or_time_out(autojump_clock):
    async with (
        open_cluster(nap) as (caller, _),
        caller.run_many(nap.options(timeout=5), [3, 9, "x", -1, 1]) as done,
    ):
        jobs = [job async for job in done]

    assert [job.argument for job in jobs[2:]] == [1, 3, 9]
    by_argument = {job.argument: job for job in jobs}
    assert (by_argument[3].result, by_argument[3].node) == (3, ONE)
    for argument, kind in [("x", ConversionError), (-1, RemoteError), (9, TimeoutError)]:
        with pytest.raises(kind):
            _ = by_argument[argument].result


async def test_run_many_stops_if_the_chosen_node_does_not_serve(autojump_clock):
    async with open_cluster(tokens) as (caller, _):

        async def run_all():
            async with caller.run_many(nap.options(node=ONE), range(10**6)) as done:
                return [job async for job in done]

        with pytest.raises(ProcessDown, match="one@h does not serve it"):
            await run_all()


async def test_stopped_worker_returns_calls_that_have_not_started(autojump_clock):
    async with open_cluster(nap, workers=()) as (node,), trio.open_nursery() as nursery:
        serving = trio.CancelScope()

        async def serve_twice():
            with serving:
                await node.serve(nap)
            await node.serve(nap)

        nursery.start_soon(serve_twice)
        await node.run(nap, 0)
        serving.cancel()
        assert await node.run(nap, 1) == 1  # It is sent before the worker has noticed.
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("steps", range(12))
@pytest.mark.parametrize("earlier_calls", [0, 1])
async def test_call_that_meets_a_drain_runs_elsewhere(autojump_clock, steps, earlier_calls):
    async with open_cluster(nap) as (caller, worker), trio.open_nursery() as nursery:
        await caller.wait_for_members("pg", Atom("remote:nap"))
        for _ in range(earlier_calls):
            await caller.run(nap, 0)

        async def replace_worker():
            await worker.drain()
            await caller.serve(nap)

        nursery.start_soon(replace_worker)
        for _ in range(steps):
            await trio.lowlevel.checkpoint()
        assert await caller.run(nap, 1) == 1
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("seconds", [[3, 3, 3, 3], [9, 3, 9, 3]])
async def test_run_many_does_not_time_out_calls_that_it_has_read_ahead(autojump_clock, seconds):
    serial = remote(nap.implementation, max_concurrent=1)
    async with (
        open_cluster(serial) as (caller, _),
        caller.run_many(serial.options(timeout=4), seconds) as done,
    ):
        jobs = [job async for job in done]

    assert [job.argument for job in jobs] == seconds
    for job in jobs:
        if job.argument == 3:
            assert job.result == 3
        else:
            with pytest.raises(TimeoutError):
                _ = job.result


async def test_run_many_times_out_without_a_worker(single_node, autojump_clock):
    start = trio.current_time()
    async with single_node.run_many(nap.options(timeout=4), [1, 2]) as done:
        async for job in done:
            with pytest.raises(TimeoutError, match="no connected node serves it"):
                _ = job.result
    assert trio.current_time() - start == pytest.approx(8, abs=0.1)


async def test_earlier_timeout_does_not_shorten_the_wait_for_a_node(autojump_clock):
    async with open_cluster(tokens) as (caller, worker), trio.open_nursery() as nursery:
        with pytest.raises(TimeoutError):
            await caller.run(nap.options(node=ONE, timeout=1), 0)
        await trio.sleep(60)

        async def serve_soon():
            await trio.sleep(1)
            await worker.serve(nap)

        nursery.start_soon(serve_soon)
        assert await caller.run(nap.options(node=ONE), 0) == 0
        nursery.cancel_scope.cancel()


async def test_first_guesses_say_what_to_write(single_node):
    for block in (single_node.stream(tokens, "a"), single_node.run_many(nap, [0])):
        with pytest.raises(TypeError, match="`async with"):
            aiter(block)
        with pytest.raises(TypeError, match="`async with"):
            await block

    with pytest.raises(TypeError, match=r"use nap\.options\(timeout=\.\.\.\)"):
        await single_node.run(nap, 0, timeout=5)


async def test_allow_that_raises_during_a_redial_fails_only_the_waiting_call(autojump_clock):
    members = {ONE: True}
    errors = []
    serial = remote(nap.implementation, max_concurrent=1)

    async def call():
        try:
            await caller.run(serial.options(node=ONE), 60)
        except (ProcessDown, KeyError) as error:
            errors.append(type(error))

    network = MemoryNetwork()
    async with (
        network.open_node(CALLER, allow=lambda name: members[name]) as caller,
        network.open_node(ONE) as worker,
        trio.open_nursery() as nursery,
    ):
        await nursery.start(worker.serve, serial)
        nursery.start_soon(call)
        nursery.start_soon(call)
        await trio.sleep(1)
        members.clear()
        await worker.disconnect(CALLER)
        await trio.sleep(1)
        assert errors == [ProcessDown, KeyError]

        members[ONE] = True
        assert await caller.run(serial.options(node=ONE), 1) == 1
        nursery.cancel_scope.cancel()
