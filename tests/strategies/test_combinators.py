"""Tests for how `merge`, `fallback`, `only` and `rename` combine other strategies' answers."""

import inspect
import logging
import pickle  # noqa: TID251  # only the test's own pickle is loaded
import re
from functools import partial
from threading import Event, get_ident
from unittest.mock import AsyncMock, MagicMock

import pytest
import trio

from barnacle_trio import ConfigurationError, DiscoveryError
from barnacle_trio._core import strategy as _strategy
from barnacle_trio._core.strategy import LeavingStrategy, ServedStrategy, discover
from barnacle_trio.strategies import epmd, fallback, local_epmd, merge, only, remember, rename
from tests.support.process import WAIT_TIMEOUT
from tests.support.strategies import DOWN, LOCAL, A, B, C, Source, ask, outcome, partial_error


def worker(name):
    return f"worker@{name.host}"


WRAPPERS = {
    "merge": merge,
    "fallback": fallback,
    "only": lambda source: only(source, "*"),
    "rename": lambda source: rename(source, str),
    "remember": lambda source: remember(source, "/nonexistent/nodes"),
}


@pytest.mark.parametrize(
    ("make", "complaint"),
    [
        (merge, "merge() needs at least one strategy"),
        (lambda: fallback(Source([]), [A]), "fallback() takes strategies, got"),
        (lambda: merge(local_epmd, Source([])), "call it first: local_epmd()"),
        (lambda: only(None, "a"), "only() takes strategies, got None"),
        (
            lambda: only(Source([]), 7),
            "match must be a glob, a predicate or an iterable of them, got 7",
        ),
        (lambda: rename(7, worker), "rename() takes strategies, got 7"),
        (lambda: rename(epmd([A]), "x"), "rename() takes a function, got 'x'"),
    ],
)
def test_invalid_arguments(make, complaint):
    with pytest.raises(ConfigurationError, match=re.escape(complaint)):
        make()


def test_repr_includes_parts():
    async def custom(local):
        raise AssertionError

    parts = rename(epmd([A]), worker), only(custom, "a*")
    shown = f"(rename(epmd(['{A}']), worker), only({custom.__qualname__}, 'a*'))"
    assert repr(merge(*parts)) == f"merge{shown}"
    assert repr(fallback(*parts)) == f"fallback{shown}"


@pytest.mark.parametrize("wrap", WRAPPERS.values(), ids=WRAPPERS)
async def test_single_part_is_transparent(wrap):
    assert await outcome(wrap(Source([A, B]))) == ("complete", {A, B})
    partial_one = await ask(wrap(Source(partial_error(A))))
    assert (partial_one.kind, partial_one.nodes) == ("partial", {A})
    assert partial_one.error.reason.endswith("half of it")
    assert isinstance(partial_one.error.__cause__, DiscoveryError)
    begun = _strategy.DiscoveryWarmingUp("it has only begun", partial=[A])
    assert isinstance((await ask(wrap(Source(begun)))).error, type(begun)), (
        "nothing should be logged"
    )
    assert await outcome(wrap(Source(partial_error()))) == ("partial", set())
    assert await outcome(wrap(Source(OSError("down")))) == ("failed", set())
    for bug in (ZeroDivisionError(), KeyError("nodes")):
        with pytest.raises(type(bug)):
            await ask(wrap(Source(bug)))
    for junk in (None, A, 7):
        with pytest.raises(TypeError):
            await ask(wrap(Source(junk)))
    mixed = await ask(wrap(Source([A, "nonsense", "ä@h", 7, "a@" + "b" * 999])))
    assert (mixed.kind, mixed.nodes) == ("complete", {A})
    shortened = f"text 'a@{'b' * 68}'..."
    assert mixed.rejected.keys() == {"nonsense", "ä@h", "text '7'", shortened}


MANY = [f"n{number}@h" for number in range(11)]


@pytest.fixture
def limit_of_ten_names(monkeypatch):
    monkeypatch.setattr(_strategy, "MAX_NAMES", 10)


async def test_result_that_is_too_long_is_partial(limit_of_ten_names):
    assert await outcome(Source(MANY[:10])) == ("complete", set(MANY[:10]))
    assert await outcome(Source(MANY)) == ("partial", set(MANY[:10]))


async def test_partial_result_is_limited(limit_of_ten_names):
    at_limit = partial_error(*MANY[:10])
    assert (await ask(Source(at_limit))).error is at_limit

    error = partial_error(*MANY)
    for raised in error, ExceptionGroup("zones", [at_limit, partial_error(MANY[10])]):
        answer = await ask(Source(raised))
        assert (answer.kind, len(answer.nodes)) == ("partial", 10)
        assert answer.error.reason.startswith("half of it; the partial result has more than 10 ")
    assert len(error.partial) == 11  # The strategy may raise it again.
    assert (await ask(Source(error))).error.__cause__ is error


WRAPPERS_THAT_ADD_NAMES = {
    "merge two": lambda source: merge(source, Source([A])),
    "fallback to another": lambda source: fallback(source, Source([A])),
    "rename to two": lambda source: rename(source, lambda name: [name, f"other_{name}"]),
}


@pytest.mark.parametrize("name", WRAPPERS | WRAPPERS_THAT_ADD_NAMES)
async def test_wrappers_limit_partial_results(name, limit_of_ten_names):
    wrap = (WRAPPERS | WRAPPERS_THAT_ADD_NAMES)[name]
    with pytest.raises(DiscoveryError, match="more than 10 names") as caught:
        await wrap(Source(partial_error(*MANY)))(LOCAL)
    assert len(caught.value.partial) == 10


async def test_limit_drops_remembered_names_first(limit_of_ten_names, tmp_path):
    source = Source([A, B, C])
    strategy = remember(source, tmp_path / "nodes")
    await strategy(LOCAL)
    source.answer = partial_error(*MANY[:9])
    with pytest.raises(DiscoveryError) as caught:
        await strategy(LOCAL)
    assert len(caught.value.partial) == 10
    assert (await ask(strategy)).fresh_nodes == set(MANY[:9])


@pytest.fixture(params=[AsyncMock, MagicMock])
def mock(request):
    """A mocked strategy. It is also an iterator, which a wrapper must not read into a tuple."""
    mock = request.param(return_value=[A])
    try:
        inspect.signature(mock)
    except TypeError:
        pytest.skip("this version of Python cannot inspect an AsyncMock")
    return mock


@pytest.mark.parametrize("wrap", WRAPPERS.values(), ids=WRAPPERS)
async def test_part_can_be_a_mock(wrap, mock):
    assert await outcome(wrap(mock)) == ("complete", {A})
    mock.assert_called_once_with(LOCAL)


class CallableNames:
    def __init__(self, *names):
        self._names = iter(names)

    def __iter__(self):
        return self

    def __next__(self):
        return next(self._names)

    __call__ = __next__


async def test_callable_iterator_is_not_taken_for_a_mock():
    pickled = pickle.dumps(epmd(CallableNames(A, B)))
    assert await outcome(pickle.loads(pickled)) == ("complete", {A, B})  # noqa: S301


@pytest.mark.parametrize(
    ("answers", "merged", "fallen_back"),
    [
        ([[A, B], [B, C]], ("complete", {A, B, C}), ("complete", {A, B})),
        ([[A], DOWN], ("partial", {A}), ("complete", {A})),
        ([[A], trio.TooSlowError()], ("partial", {A}), ("complete", {A})),
        ([[], DOWN], ("partial", set()), ("complete", set())),
        ([DOWN, [B], [C]], ("partial", {B, C}), ("complete", {B})),
        ([partial_error(A), [B], DOWN], ("partial", {A, B}), ("partial", {A, B})),
        ([DOWN, partial_error(B)], ("partial", {B}), ("partial", {B})),
        ([[A, "nonsense", 7, []], DOWN], ("partial", {A}), ("complete", {A})),
    ],
)
async def test_answers_are_combined(answers, merged, fallen_back):
    assert await outcome(merge(*map(Source, answers))) == merged
    assert await outcome(fallback(*map(Source, answers))) == fallen_back


@pytest.mark.parametrize("join", [merge, fallback])
async def test_total_failure_lists_all_reasons(join):
    answer = await ask(join(Source(DOWN), Source(OSError("no socket"))))
    assert answer.error.reason == "Source(): the DNS is down; Source(): no socket"
    assert isinstance(answer.error.__cause__, ExceptionGroup)


@pytest.mark.parametrize("match", ["a", "a@*", lambda name: name == A, ["a", lambda name: False]])
async def test_only_filters_names(match):
    assert await outcome(only(Source([A, B]), match)) == ("complete", {A})
    assert await outcome(only(Source(partial_error(A, B)), match)) == ("partial", {A})
    assert await outcome(only(Source(partial_error(B)), match)) == ("partial", set())
    assert (await ask(only(Source([A, "nonsense"]), match))).rejected.keys() == {"nonsense"}


@pytest.mark.parametrize(
    ("fn", "expected"),
    [
        (worker, {"worker@10.0.0.2", "worker@10.0.0.3"}),
        (lambda name: None if name.basename == "a" else name, {B}),
        (lambda name: ["x@h", f"y@{name.host}"], {"x@h", "y@10.0.0.2", "y@10.0.0.3"}),
        (lambda name: (f"{n}@{name.host}" for n in "x"), {"x@10.0.0.2", "x@10.0.0.3"}),
        (lambda _name: (), set()),
    ],
)
async def test_rename_applies_function(fn, expected):
    assert await outcome(rename(epmd([A, B]), fn)) == ("complete", expected)
    assert await outcome(rename(Source(partial_error(A, B)), fn)) == ("partial", expected)


async def test_callback_errors_are_bugs():
    def broken(name):
        raise KeyError(name)

    for strategy in (only(Source([A]), broken), rename(Source([A]), broken)):
        with pytest.raises(KeyError):
            await ask(strategy)
    with pytest.raises(TypeError, match=r"several names or None, got int for a@10\.0\.0\.2"):
        await ask(rename(Source([A]), lambda _name: 7))
    nameless = await ask(rename(Source([A]), lambda name: name.host))
    assert nameless.rejected.keys() == {"10.0.0.2"}


async def test_fallback_logs_once_and_keeps_nodes(caplog):
    caplog.set_level(logging.INFO)
    first = Source([A, B])
    third = Source([])
    joined = fallback(first, Source([C]), third)
    for answer, expected in (
        ([A, B], {A, B}),
        (DOWN, {A, B, C}),
        (DOWN, {A, B, C}),
        ([A], {A}),
        (DOWN, {A, C}),
    ):
        first.answer = answer
        assert await outcome(joined) == ("complete", expected)
    assert third.asked == 0
    standby = "Source(): the DNS is down; falling back to Source()"
    assert caplog.messages == [standby, "Source() has recovered", standby]


async def test_fallback_keeps_partial_nodes():
    first = Source([A])
    joined = fallback(first, Source([C]))
    for answer, expected in (
        ([A], ("complete", {A})),
        (partial_error(A, B), ("partial", {A, B, C})),
        (DOWN, ("partial", {A, B, C})),
        ([B], ("complete", {B})),
        (DOWN, ("complete", {B, C})),
    ):
        first.answer = answer
        assert await outcome(joined) == expected


async def test_merge_runs_concurrently(autojump_clock):
    slow = merge(Source([A], after=900), Source([B], after=1000))
    assert (await discover(slow, LOCAL)).nodes == {A, B}
    assert trio.current_time() == 1000


async def test_hanging_part_does_not_block_others(autojump_clock):
    hanging = Source([B], after=60)
    merged = await ask(merge(Source([A], after=1), hanging))
    assert (merged.kind, merged.nodes) == ("partial", {A})
    assert merged.error.reason == "Source(): timed out"
    assert hanging.cancelled == 1
    # Strategies that run in sequence each get a share of the time.
    assert await outcome(fallback(hanging, hanging, Source([C], after=2))) == ("complete", {C})
    assert hanging.cancelled == 3
    assert await outcome(fallback(hanging, hanging)) == ("failed", set())
    assert await outcome(merge(fallback(hanging, Source([A])), hanging)) == ("partial", {A})


async def test_bug_is_raised_immediately(autojump_clock):
    slow = Source([A], after=5)
    with pytest.raises(ZeroDivisionError):
        await ask(merge(slow, Source(ZeroDivisionError(), after=1)))
    assert trio.current_time() == 1
    assert slow.cancelled == 1


class Served(Source):
    """A source whose service starts, reports a change, and crashes after a while.

    If ``unable`` is set, both starting and leaving fail.
    """

    def __init__(self, *, starts_in=0.0, crashes=(), unable=False):
        super().__init__([A])
        self.starts_in = starts_in
        self.crashes = list(crashes)
        self.unable = unable
        self.starts = []
        self.left = []
        self.running = False

    async def serve(self, local, *, changed, task_status=trio.TASK_STATUS_IGNORED):
        assert local == LOCAL
        self.starts.append(trio.current_time())
        await trio.sleep(self.starts_in)
        if self.unable:
            raise OSError("the port is taken")
        self.running = True
        try:
            task_status.started()
            changed()
            if self.crashes:
                await trio.sleep(self.crashes.pop(0))
                raise ZeroDivisionError("in the service")
            await trio.sleep_forever()
        finally:
            self.running = False

    async def leave(self, local):
        await trio.lowlevel.checkpoint()
        if self.unable:
            raise OSError("no socket")
        self.left.append(local)


async def start(nursery, strategy, changed=lambda: None):
    assert isinstance(strategy, ServedStrategy)
    with trio.fail_after(10):
        await nursery.start(partial(strategy.serve, LOCAL, changed=changed))


async def test_serve_and_leave_reach_all_parts(autojump_clock, tmp_path, caplog):
    parts = [Served(starts_in=number) for number in (1, 2, 3, 4)]
    joined = fallback(
        merge(parts[0], only(parts[1], "a"), Served(unable=True)),
        Source([]),
        rename(parts[2], worker),
        remember(parts[3], tmp_path / "nodes.json"),
    )
    changes = []
    async with trio.open_nursery() as nursery:
        await start(nursery, joined, lambda: changes.append(trio.current_time()))
        assert trio.current_time() == 4, "it has started once all of them have"
        assert changes == [1, 2, 3, 4]
        assert all(part.running for part in parts)
        assert isinstance(joined, LeavingStrategy)
        await joined.leave(LOCAL)
        nursery.cancel_scope.cancel("the test is done")
    assert [part.left for part in parts] == [[LOCAL]] * 4
    assert "no socket" in caplog.text
    assert not any(part.running for part in parts)
    assert trio.current_time() == 4


async def test_only_crashed_part_is_restarted(autojump_clock, nursery, caplog):
    steady = Served()
    flaky = Served(crashes=(1, 1, 1, 40, 1))
    await start(nursery, merge(steady, flaky))
    await trio.sleep(100)
    assert steady.starts == [0]
    # The delay starts at 0.1 s and doubles after each crash. Running for 40 s resets it.
    assert flaky.starts == pytest.approx([0, 1.1, 2.3, 3.7, 43.8, 45.0])
    assert flaky.running
    lines = [record for record in caplog.records if record.levelno == logging.WARNING]
    assert [line.exc_info is not None for line in lines] == [True], (
        "a repeated crash is logged once"
    )


async def test_failed_start_does_not_block(autojump_clock, nursery):
    bad = Served(unable=True)
    await start(nursery, merge(Source([])))
    assert trio.current_time() == 0
    await start(nursery, merge(Served(starts_in=2), bad))
    assert trio.current_time() == 2
    await start(nursery, merge(Served(), Served(starts_in=1000)))
    await trio.sleep(60)
    assert 10 < len(bad.starts) < 25  # The delay levels off at 5 s.


async def test_generator_runs_in_thread():
    def blocking(_local):
        yield f"t{get_ident()}@h"

    assert (await discover(blocking, LOCAL)).nodes.isdisjoint(blocking(LOCAL))


async def test_sync_strategy_runs_in_thread():
    threads = []
    healthy = Event()
    healthy.set()

    def plain(_local):
        threads.append(get_ident())
        healthy.wait(WAIT_TIMEOUT)
        return ["a@127.0.0.1"]

    for strategy in (plain, lambda local: epmd(plain(local))(local)):
        assert (await discover(strategy, "me@127.0.0.1")).kind in ("complete", "failed")
    assert len(threads) == 2
    assert get_ident() not in threads
    with pytest.raises(TypeError, match="call it first"):
        await discover(lambda _local: epmd, "me@127.0.0.1")
    healthy.clear()
    with trio.fail_after(5):
        for _ in range(9):
            with trio.move_on_after(0.01):
                await discover(plain, "me@127.0.0.1")
    assert len(threads) <= 2 + _strategy.MAX_THREADS_PER_STRATEGY
    healthy.set()


async def test_sync_strategy_may_not_return_a_single_name():
    with pytest.raises(TypeError, match=r"returned str, not an iterable of node names$"):
        await discover(lambda _local: "a@127.0.0.1", LOCAL)


async def test_sync_strategy_may_return_an_awaitable_that_is_also_iterable():
    class Future:
        def __await__(self):
            return Source([A])(LOCAL).__await__()

        __iter__ = __await__  # An asyncio future has this method too.

    assert await outcome(lambda _local: Future()) == ("complete", {A})


async def fail_in_cleanup(_local):
    try:
        await trio.sleep_forever()
    finally:
        raise RuntimeError("closed in the middle of a request")


async def test_cleanup_error_at_timeout_is_a_timeout(autojump_clock, tmp_path):
    assert await outcome(fallback(fail_in_cleanup, epmd([B]))) == ("complete", {B})
    assert await outcome(merge(fail_in_cleanup, epmd([B]))) == ("partial", {B})
    assert await outcome(remember(fail_in_cleanup, tmp_path / "nodes")) == ("failed", set())


@pytest.mark.parametrize(
    ("errors", "expected"),
    [
        ([partial_error(A)], ("partial", {A})),
        ([partial_error()], ("partial", set())),
        (
            [partial_error(A), OSError(), ExceptionGroup("", [partial_error(B)])],
            ("partial", {A, B}),
        ),
        ([DOWN, OSError()], ("failed", set())),
    ],
)
async def test_partial_results_in_exception_group(errors, expected):
    assert await outcome(Source(ExceptionGroup("from a nursery", errors))) == expected


@pytest.mark.parametrize("join", [merge, fallback])
def test_knows_all_only_if_every_part_does(join):
    assert join(epmd([A]), epmd([B])).knows_all
    assert not join(epmd([A]), Source([B])).knows_all


@pytest.mark.parametrize("create", [partial(only, epmd([])), local_epmd])
def test_empty_match_is_refused(create):
    for match in ([], (), iter([])):
        with pytest.raises(ConfigurationError, match="match is empty"):
            create(match=match)
