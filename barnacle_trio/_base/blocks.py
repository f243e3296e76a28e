"""Wrappers for context managers. Most explain a misuse, such as awaiting or iterating over one."""

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import Any, NoReturn

import trio


class NeedsAsyncWith:
    """A mixin for async context managers. ``async for`` and ``await`` say what to write instead."""

    def __aiter__(self) -> NoReturn:
        raise TypeError(
            "this call returns an async context manager: enter it with "
            "`async with ... as items:`, and iterate over `items` inside the block"
        )

    def __await__(self) -> NoReturn:
        raise TypeError(
            "this call returns an async context manager: enter it with `async with` "
            "instead of `await`"
        )


class SingleUse:
    """A mixin for context managers that can be entered only once."""

    _was_entered = False

    def _check_first_use(self) -> None:
        if self._was_entered:
            raise RuntimeError(
                "this context manager was entered before, and can be used only once: "
                "repeat the call that returned it"
            )
        self._was_entered = True


class Block[T](NeedsAsyncWith, SingleUse):
    """Adds `NeedsAsyncWith` and `SingleUse` to an async context manager.

    It also keeps Ctrl-C out of the manager's entry and exit, where it would leave a nursery open.
    """

    def __init__(self, manager: AbstractAsyncContextManager[T]) -> None:
        self._manager = manager

    @trio.lowlevel.enable_ki_protection
    async def __aenter__(self) -> T:
        self._check_first_use()
        return await self._manager.__aenter__()

    @trio.lowlevel.enable_ki_protection
    async def __aexit__(self, *exc_info: Any) -> bool | None:
        return await self._manager.__aexit__(*exc_info)  # noqa: ASYNC102 - it only forwards


class SyncBlock[T](SingleUse):
    """Adds `SingleUse` to a context manager."""

    def __init__(self, manager: AbstractContextManager[T]) -> None:
        self._manager = manager

    def __enter__(self) -> T:
        self._check_first_use()
        return self._manager.__enter__()

    def __exit__(self, *exc_info: Any) -> bool | None:
        return self._manager.__exit__(*exc_info)


class DualBlock[T]:
    """Lets ``async with`` enter a synchronous context manager too, like Trio's memory channels.

    ``checkpoint`` yields to the event loop on which the block runs.
    """

    def __init__(
        self, manager: AbstractContextManager[T], checkpoint: Callable[[], Awaitable[None]]
    ) -> None:
        self._manager = manager
        self._checkpoint = checkpoint

    def __enter__(self) -> T:
        return self._manager.__enter__()

    def __exit__(self, *exc_info: Any) -> bool | None:
        return self._manager.__exit__(*exc_info)

    async def __aenter__(self) -> T:
        # A checkpoint here would let other tasks run first, so a listener would miss their events.
        return self.__enter__()

    async def __aexit__(self, error_type: type[BaseException] | None, *details: Any) -> bool | None:
        is_handled = self.__exit__(error_type, *details)
        if error_type is None:  # Otherwise a cancellation could replace the block's exception.
            await self._checkpoint()  # noqa: ASYNC102 - the cleanup is done
        return is_handled
