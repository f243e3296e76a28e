"""`AsyncValue`: waiting for values and for changes."""

from contextlib import aclosing

import pytest
import trio

from barnacle_trio._base.values import SettableValue
from tests.support.barnacles import settle


async def assign_values(source, *steps):
    """Assign one step per second. A tuple's values are assigned without a pause between them."""
    for step in steps:
        await trio.sleep(1)
        for value in step if isinstance(step, tuple) else (step,):
            source.value = value


def positive(value):
    return value > 0


async def collect(seen, values):
    async with aclosing(values):
        async for value in values:
            seen.append((trio.current_time(), value))


# -- Basic waits ----------------------------------------------------------------------------------


async def test_wait_value(autojump_clock, nursery):
    source = SettableValue(0)
    nursery.start_soon(assign_values, source, 1, 3, 2, 7)
    assert await source.view.wait_value(3) == 3
    assert await source.view.wait_value(lambda value: value > 3) == 7
    assert trio.current_time() == 4


async def test_transitions_and_eventual_values(autojump_clock):
    source = SettableValue(0)
    changes = []
    values = []

    with trio.move_on_after(10):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(collect, changes, source.view.transitions())
            eventual = source.view.eventual_values(lambda value: value != 2)
            nursery.start_soon(collect, values, eventual)
            await assign_values(source, 1, 2, 3)
    assert changes == [(1, (1, 0)), (2, (2, 1)), (3, (3, 2))]
    assert values == [(0, 0), (1, 1), (3, 3)]


def test_view_is_read_only():
    with pytest.raises(AttributeError):
        SettableValue(0).view.value = 1


# -- held_for -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("steps", "value", "at"),
    [([0, (1, 0), 1], 1, 3 + 5), ([1, 1, 2], 2, 5), ([1, 1, (0, 1)], 1, 3 + 5)],
    ids=["too_short", "other_matching_value", "instant_interruption"],
)
async def test_wait_value_held_for(steps, value, at, autojump_clock, nursery):
    source = SettableValue(1)
    nursery.start_soon(assign_values, source, *steps)
    assert await source.view.wait_value(positive, held_for=5) == value
    assert trio.current_time() == pytest.approx(at)


@pytest.mark.parametrize("recovers", [False, True])
async def test_interruption_at_the_deadline(recovers, autojump_clock):
    """The timeout and the interruption are due together, and Trio may run either one first."""

    async def wait(source, returned):
        value = await source.view.wait_value(positive, held_for=5)
        returned.append((trio.current_time(), value))

    for _ in range(20):
        source = SettableValue(1)
        returned = []
        began = trio.current_time()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait, source, returned)
            await settle()
            await trio.sleep_until(began + 5)
            in_time = bool(returned)
            source.value = 0
            if recovers:
                source.value = 2
            await trio.sleep(1)
            source.value = 3
        late = began + (10 if recovers else 11)
        assert returned == [(began + 5, 1) if in_time else (late, 3)]


async def test_eventual_values_held_for(autojump_clock):
    source = SettableValue(0)
    seen = []

    with trio.move_on_after(100):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(collect, seen, source.view.eventual_values(positive, held_for=5))
            await assign_values(source, 1, 0, 2, 3)
            await trio.sleep(15)
            await assign_values(source, (0, 4))
            await trio.sleep(2)
            await assign_values(source, 5)
            await trio.sleep(29)
            await assign_values(source, (6, 0))
    assert seen == [(8, 3), (25, 5)]


# -- Failing predicates ---------------------------------------------------------------------------


def failing_predicate(value, *_old):
    return 1 // value > 0


@pytest.mark.parametrize(
    ("first", "wait", "at"),
    [
        (0, lambda view: view.wait_value(failing_predicate), 0),
        (-1, lambda view: view.wait_value(failing_predicate), 2),
        (1, lambda view: view.wait_value(failing_predicate, held_for=5), 2),
        (1, lambda view: anext(view.eventual_values(failing_predicate, held_for=5)), 2),
        (1, lambda view: view.wait_transition(failing_predicate), 2),
    ],
    ids=["immediately", "a_value", "a_held_value", "an_eventual_value", "a_transition"],
)
async def test_predicate_error_goes_to_waiter(first, wait, at, autojump_clock):
    source = SettableValue(first)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(assign_values, source, first, 0)  # The setter must not raise.
        nursery.start_soon(source.view.wait_value, 0)
        with pytest.raises(ZeroDivisionError):
            await wait(source.view)
        assert trio.current_time() == at
