"""Runs background tasks for the duration of an ``async with`` block."""

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager

import trio

from .errors import leaf_exceptions
from .user_code import log_cleanup_error
from .workarounds.interrupts import find_interrupt
from .workarounds.spawning import is_importing_main


def require_trio() -> None:
    """Raise `RuntimeError` outside a Trio task, or while a worker process imports ``__main__``."""
    if is_importing_main():
        # A worker process imports the main script to find the function that it should run.
        raise RuntimeError(
            "a worker process imported the main script, which started the program again: put "
            '`trio.run(...)` under `if __name__ == "__main__":`'
        )

    try:
        trio.lowlevel.current_task()
    except RuntimeError:
        raise RuntimeError(
            "this function must be called from Trio: use trio.run(main). In an asyncio program, "
            "use the function of the same name in barnacle_trio.aio, or if there is none, "
            "`await aio.run(function, ...)`"
        ) from None


@asynccontextmanager
async def open_background(
    owner: str,
    crashed: Callable[[str], Exception] | None = None,
    *,
    outlive_body: bool = False,
    unwrap: bool = False,
) -> AsyncIterator[trio.Nursery]:
    """Open a nursery whose tasks are cancelled when the body of the ``async with`` block ends.

    An exception from the body is raised unchanged, even a group or `trio.Cancelled`. A
    `KeyboardInterrupt` or `SystemExit` is never converted; see `unwrap_exit`.

    Args:
      owner: what the tasks belong to, for messages.
      crashed: takes a message, and returns the exception to raise when a background task fails.
        That exception's cause is a group of all failures. If ``crashed`` is None, the last failure
        is raised instead, which is the body's exception if the body failed too.
      outlive_body: shield the tasks from outside cancellation until the body has ended, so that
        the body's cleanup code can still use them.
      unwrap: raise a task's exception unchanged, unless the body failed too. This is for a single
        task whose exceptions are meant for users.
    """
    require_trio()

    to_raise: BaseException | None = None
    try:
        async with trio.open_nursery() as nursery:
            background = nursery
            shield = trio.CancelScope(shield=True)
            try:
                if outlive_body:
                    background = await _open_nursery_in_scope(nursery, shield)
                yield background
            except BaseException as error:  # noqa: ASYNC103 - it is raised at the end
                # Keep the exception out of the nursery, which would wrap it in a group.
                to_raise = error
            finally:
                shield.cancel(f"leaving {owner}")
                background.cancel_scope.cancel(f"leaving {owner}")
    except BaseExceptionGroup as group:
        if group.subgroup((KeyboardInterrupt, SystemExit)) is not None:
            raise _exit_or_group(group, owner) from None

        # The cancellations get no variable, because their tracebacks refer to this frame.
        failed = group.split(trio.Cancelled)[1]
        if failed is not None:
            if outlive_body and isinstance(failed.exceptions[0], BaseExceptionGroup):
                failed = failed.exceptions[0]  # This is the inner nursery's group.

            failures = [*failed.exceptions]
            if not all(isinstance(leaf, trio.Cancelled) for leaf in leaf_exceptions(to_raise)):
                failures.append(to_raise)

            if crashed is not None and (len(failures) > 1 or not unwrap):
                reason = str(failures[0]) if unwrap else f"a background task of {owner} failed"
                raise crashed(reason) from BaseExceptionGroup("failures", failures)
            to_raise = failures[-1]

    if to_raise is not None:
        raise to_raise


@contextmanager
def unwrap_exit(owner: str) -> Iterator[None]:
    """Raise Ctrl-C or a `SystemExit` without the exception groups around it.

    Python ends the program quietly only for the bare exception. Errors in the groups are logged.
    """
    try:
        yield
    except BaseExceptionGroup as group:
        unwrapped = _exit_or_group(group, owner)
        if unwrapped is group:
            raise
        raise unwrapped from None


def is_successful_exit(error: BaseException) -> bool:
    """Return whether an exception is only a ``sys.exit(0)``, possibly from inside a nursery."""
    return all(
        isinstance(leaf, SystemExit) and leaf.code in (0, None) for leaf in leaf_exceptions(error)
    )


def _exit_or_group(group: BaseExceptionGroup[BaseException], owner: str) -> BaseException:
    exits = (error for error in leaf_exceptions(group) if isinstance(error, SystemExit))
    unwrapped = find_interrupt(group) or next(exits, None)
    if unwrapped is None:
        return group

    errors = group.subgroup(Exception)
    if errors is not None:
        log_cleanup_error(owner, errors)
    return unwrapped


async def _open_nursery_in_scope(outer: trio.Nursery, scope: trio.CancelScope) -> trio.Nursery:
    """Open a nursery inside ``scope``, in a new task of ``outer``."""
    # `trio.Nursery.start` cannot be used: if it is cancelled early, it waits for the shielded task.
    opened: list[trio.Nursery] = []
    is_open = trio.Event()

    async def hold_open() -> None:
        with scope:
            async with trio.open_nursery() as nursery:
                opened.append(nursery)
                is_open.set()
                await trio.sleep_forever()

    outer.start_soon(hold_open)
    await is_open.wait()
    return opened[0]
