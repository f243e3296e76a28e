"""Runs user code in a short-lived task, so that a nursery that it leaves open does no harm."""

from collections.abc import Awaitable, Callable
from typing import Any

import outcome
import trio

from barnacle_trio._base.workarounds.interrupts import find_interrupt


@trio.lowlevel.enable_ki_protection
async def run_in_disposable_task[T](function: Callable[..., Awaitable[T]], *args: Any) -> T:
    """Run an async function in a child task, and return its result or raise its exception.

    This protects the caller from user code that leaves a nursery open, for example in an unfinished
    async generator. Trio cleans up such a nursery only when the task exits, and then raises an
    error in the parent nursery, which this function ignores. So ``function`` should return promptly
    once a nursery has leaked.

    On Ctrl-C, `KeyboardInterrupt` is raised without an exception group around it.
    """
    outcomes: list[outcome.Outcome[T]] = []
    name = trio.lowlevel.current_task().name
    try:
        try:
            async with trio.open_nursery() as nursery:  # noqa: ASYNC112 - the task is the purpose
                nursery.start_soon(_capture, outcomes, function, args, name=name)
        except ExceptionGroup:
            pass  # The function's own exception is in `outcomes`, so this one is Trio's.

        return outcomes.pop().unwrap()
    except BaseExceptionGroup as group:
        interrupt = find_interrupt(group)
        if interrupt is None:
            raise
        raise interrupt from None


@trio.lowlevel.enable_ki_protection
async def _capture[T](
    outcomes: list[outcome.Outcome[T]], function: Callable[..., Awaitable[T]], args: Any
) -> None:
    outcomes.append(await outcome.acapture(function, *args))
