"""Callers and workers whose versions of a function differ, as during a deployment."""

import random
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import FunctionType

import pytest
import trio

from barnacle_trio import Atom, ConfigurationError, ConversionError, RemoteError, remote
from barnacle_trio._calls.remote.declaration import MAX_DECLARATION_BYTES, read_declaration
from barnacle_trio.etf import decode, encode
from barnacle_trio.testing import MemoryNetwork, open_memory_nodes
from tests.calls.remote.shop import CALLER, read


def version(signature, *, module="shop", body="return repr(sorted(locals().items()))"):
    """Return a remote function ``f`` that reports its arguments."""
    namespace = {"__name__": module, "AsyncIterator": AsyncIterator, "trio": trio}
    result = "" if "->" in signature else " -> str"
    exec(f"async def f{signature}{result}:\n    {body}", namespace)  # noqa: S102
    assert isinstance(namespace["f"], FunctionType)
    return remote(namespace["f"], name="f", max_concurrent=1)


def named(name, signature, *, module="shop", seconds=0):
    """Return a version of ``f`` that returns ``name``."""
    return version(signature, module=module, body=f"await trio.sleep({seconds}); return {name!r}")


@asynccontextmanager
async def open_versions(*functions):
    """Yield a caller, a worker for each function, and their network."""
    network = MemoryNetwork()
    async with network.open_node(CALLER) as caller, trio.open_nursery() as nursery:

        async def run_worker(name, function, task_status):
            async with network.open_node(name) as node, trio.open_nursery() as serving:
                await serving.start(node.serve, function)
                await caller.connect(name)
                task_status.started(node)

        workers = [
            await nursery.start(run_worker, f"w{number}@h", function)
            for number, function in enumerate(functions)
        ]
        await trio.sleep(0.01)
        yield caller, workers, network
        nursery.cancel_scope.cancel()


async def tally(caller, function, *args, count=40, **kwargs):
    """Make concurrent calls, and count their results."""
    results = Counter()

    async def call():
        result = await caller.run(function, *args, **kwargs)
        results[result] += 1

    async with trio.open_nursery() as nursery:
        for _ in range(count):
            nursery.start_soon(call)
    return results


@pytest.mark.parametrize(
    ("ours", "theirs", "args", "kwargs", "expected"),
    [
        ("(a, c)", "(a, b=0, c=0)", (1, 5), {}, {"a": 1, "b": 0, "c": 5}),
        ("(a, c)", "(c, a)", (1, 5), {}, {"a": 1, "c": 5}),
        ("(a, c)", "(c, a)", (1,), {"c": 5}, {"a": 1, "c": 5}),
        ("(a, c, /)", "(c, a, /)", (1, 5), {}, {"a": 1, "c": 5}),
        ("(a, c)", "(a, *, c)", (1, 5), {}, {"a": 1, "c": 5}),
        ("(a, b=0, c=0)", "(a, c=7)", (1,), {"c": 5}, {"a": 1, "c": 5}),
        ("(a, c)", "(a, renamed=0, c=0)", (1, 5), {}, {"a": 1, "renamed": 0, "c": 5}),
        ("(a, c=1)", "(a, c=2)", (1,), {}, {"a": 1, "c": 2}),
        ("(a, b, *rest)", "(b, a, *rest)", (1, 2, 3), {}, {"a": 1, "b": 2, "rest": (3,)}),
        ("(a, c)", "(*args, **kwargs)", (1,), {"c": 5}, {"args": (1,), "kwargs": {"c": 5}}),
        ("(*args, **kwargs)", "(a, b=0, c=0)", (1, 5), {}, {"a": 1, "b": 5, "c": 0}),
        ("(a, /, **kw)", "(a, /, b=0, **kw)", (1,), {"a": 2}, {"a": 1, "b": 0, "kw": {"a": 2}}),
    ],
)
async def test_arguments_are_bound_by_name(autojump_clock, ours, theirs, args, kwargs, expected):
    async with open_versions(version(theirs)) as (caller, _, _):
        assert await caller.run(version(ours), *args, **kwargs) == repr(sorted(expected.items()))


async def test_removed_parameter_does_not_join_the_extra_arguments(autojump_clock):
    async with open_versions(version("(a, *rest)")) as (caller, _, _):
        with pytest.raises(RemoteError, match="no parameter for the argument"):
            await caller.run(version("(a, b, *rest)"), 1, 2, 3)


async def test_streams_and_run_many_are_bound_by_name(autojump_clock):
    def generator(signature):
        return version(f"{signature} -> AsyncIterator[int]", body="yield c")

    async with open_versions(generator("(b=0, c=0)")) as (caller, _, _):
        assert await read(caller, generator("(c)"), 5) == [5]

    async with (
        open_versions(version("(b=0, c=0)")) as (caller, _, _),
        caller.run_many(version("(c)"), [5]) as done,
    ):
        assert [job.result async for job in done] == ["[('b', 0), ('c', 5)]"]


async def test_callers_without_a_declaration_are_bound_by_position(autojump_clock):
    async with open_versions(version("(a, b=0, c=0)")) as (caller, (worker,), _):
        expected = b"[('a', 1), ('b', 5), ('c', 0)]"
        assert await caller.run_job("remote:f", {Atom("args"): [1, 5]}) == expected
        assert await caller.rpc(worker.name, "python", "f", 1, 5) == expected


MISFITS = [
    ("(a, cents)", "(a, euros)", (1, 5), {}, "TypeError"),
    ("(a, cents, /)", "(a, euros=0, /)", (1, 5), {}, "TypeError"),
    ("(a, *cents)", "(a, *euros)", (1, 5), {}, "TypeError"),
    ("(a, *rest)", "(a, b)", (1, 5), {}, "TypeError"),
    ("(a, b, c=0)", "(a, c=0)", (1, 2), {}, "TypeError"),
    ("(a, *, b=0)", "(a)", (1,), {"b": 0}, "TypeError"),
    ("(a, b=0)", "(a, renamed=0)", (1,), {"b": 2}, "TypeError"),
    ("(a)", "(a, *, tenant)", (1,), {}, "TypeError"),
    ("(a, c)", "(a, b=0, c=0, /)", (1, 2), {}, "TypeError"),
    ("(a, *rest)", "(a, b=0, *rest)", (1, 2), {}, "TypeError"),
    ("(a: str)", "(a: list[str])", ("x",), {}, "ConversionError"),
]


@pytest.mark.parametrize(("ours", "theirs", "args", "kwargs", "kind"), MISFITS)
async def test_error_shows_both_declarations(autojump_clock, ours, theirs, args, kwargs, kind):
    async with open_versions(version(theirs, module="new")) as (caller, _, _):
        with pytest.raises(RemoteError) as caught:
            await caller.run(version(ours, module="old"), *args, **kwargs)

    assert caught.value.type_name.endswith(kind)
    assert "the worker serves new.f(a" in str(caught.value)
    assert "the caller has old.f(a" in str(caught.value)


@pytest.mark.parametrize(
    ("ours", "theirs", "args", "kwargs", "_kind"),
    [*MISFITS, ("(a)", "(a) -> list[str]", (1,), {}, None)],
)
async def test_misfit_gets_no_call_beside_a_busy_worker(
    autojump_clock, ours, theirs, args, kwargs, _kind
):
    async with open_versions(named("bad", theirs), named("good", ours, seconds=1)) as (caller, *_):
        assert await tally(caller, version(ours), *args, **kwargs) == {"good": 40}


async def test_unreadable_result_shows_both_declarations(autojump_clock):
    theirs = version("(a) -> list[str]", body="return []")
    async with open_versions(theirs) as (caller, _, _):
        with pytest.raises(ConversionError, match=r"w0@h serves shop.f\(a\) -> list\[str\], but"):
            await caller.run(version("(a)"), 1)

    theirs = version("() -> AsyncIterator[list[str]]", body="yield []")
    async with open_versions(theirs) as (caller, _, _):
        with pytest.raises(ConversionError, match=r"but the caller has shop.f\(\) -> .*\[str\]$"):
            await read(caller, version("() -> AsyncIterator[str]", body="yield"))


@pytest.mark.parametrize(
    ("ours", "theirs", "signature", "differs"),
    [
        ("shop", "__main__", "(a)", False),
        ("__main__", "shop", "(a)", False),
        ("shop", "__main__", "(a, b=1)", True),
        ("shop", "other", "(a)", False),  # Both have a name.
    ],
)
async def test_timeout_names_only_real_differences(
    autojump_clock, ours, theirs, signature, differs
):
    async with open_versions(named("w", signature, module=theirs, seconds=5)) as (caller, _, _):
        with pytest.raises(TimeoutError) as caught:
            await caller.run(version("(a)", module=ours).options(timeout=1), 1)
    assert ("but the caller has" in str(caught.value)) == differs


async def test_function_that_became_a_generator(autojump_clock, caplog):
    function = version("(a: int)")
    generator = version("(a: int) -> AsyncIterator[str]", body="yield 'x'")
    both = r"serves shop.f\(a: int\) -> .*str\]?, but the caller has shop.f\(a: int\) -> "

    async with open_versions(generator) as (caller, _, _):
        with pytest.raises(TimeoutError, match=both):
            await caller.run(function.options(timeout=5), 1)
        assert "but the caller has shop.f(a: int) -> str" in caplog.text

    async with open_versions(function) as (caller, _, _):
        with pytest.raises(TimeoutError, match=both):
            await read(caller, generator.options(timeout=1), 1)


async def test_fit_depends_on_the_arguments_of_each_call(autojump_clock):
    new = "(a, *, exact=False)"
    workers = named("old", "(a)", seconds=1), named("new", new, seconds=1)
    results = {}

    async def call(label, **kwargs):
        results[label] = await tally(caller, version(new), 1, **kwargs)

    async with open_versions(*workers) as (caller, _, _), trio.open_nursery() as nursery:
        nursery.start_soon(lambda: call("exact", exact=True))
        await trio.sleep(0.1)
        nursery.start_soon(call, "plain")

    assert results["exact"] == {"new": 40}
    assert results["plain"]["old"] >= 39  # They did not wait behind the calls that it cannot take.


@pytest.mark.parametrize(
    ("signature", "module", "shares"),
    [("(text, language='en')", "other", True), ("(sentence)", "shop", False)],
)
async def test_which_workers_share_the_calls(autojump_clock, caplog, signature, module, shares):
    ours = named("ours", "(text)", seconds=1)
    theirs = named("theirs", signature, module=module, seconds=1)

    async with open_versions(ours, theirs) as (caller, _, _):
        expected = {"ours": 20, "theirs": 20} if shares else {"ours": 40}
        assert await tally(caller, ours, "x") == expected
    assert not caplog.messages


def test_declaration_hides_defaults():
    declaration = version("(token: str = 'hunter2')")._definition.declaration
    assert str(declaration) == "shop.f(token: str = ...) -> str"
    assert b"hunter2" not in declaration.term


MANY_PARAMETERS = ", ".join(f"p{number}: int = 0" for number in range(500))


async def test_huge_declaration_is_not_sent(autojump_clock, caplog):
    function = version(f"(*, {MANY_PARAMETERS})")
    assert function._definition.declaration.term is None
    async with open_versions(function) as (caller, _, _):
        assert "('p0', 7)" in await caller.run(function, p0=7)
    assert caplog.messages == []


async def test_huge_declaration_with_positional_parameters_is_refused(autojump_clock):
    function = version(f"({MANY_PARAMETERS})")
    async with open_memory_nodes("worker@host") as [node]:
        with pytest.raises(ConfigurationError, match=r"too many parameters \(500\).*keyword-only"):
            await node.serve(function)
        with pytest.raises(ConfigurationError, match="too many parameters"):
            await node.run(function, 7)


def test_declarations_of_peers_are_bounded_and_escaped():
    declaration = version("(a: int, *rest: str, b=1)")._definition.declaration
    assert read_declaration(declaration.term) == declaration

    forged = decode(declaration.term) | {Atom("text"): b"f()\nERROR" + b"!" * 5000}
    text = str(read_declaration(encode(forged)))
    assert text.startswith("shop.f()\\nERROR")
    assert len(text) < 600

    forged[Atom("text")] = b"!" * MAX_DECLARATION_BYTES
    for term in (encode(forged), encode([]), encode({}), b"", 7, None):
        assert read_declaration(term) is None

    rng = random.Random(1)
    damaged = [bytearray(declaration.term) for _ in range(2000)]
    for data in damaged:
        data[rng.randrange(len(data))] = rng.randrange(256)
    assert None in [read_declaration(bytes(data)) for data in damaged]  # None of them raises.
