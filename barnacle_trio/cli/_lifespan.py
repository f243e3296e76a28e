"""Runs the worker of ``barnacle serve`` inside the user's ``--lifespan``, on Trio or asyncio."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

import trio

from barnacle_trio import ConfigurationError, RemoteFunction
from barnacle_trio._base.callables import signature_of
from barnacle_trio._base.formatting import shorten
from barnacle_trio._calls.shards.open_keys import is_open_keys
from ._modules import Function, State, check_target, import_user_module, reporting_user_errors
from ._shutdown import EXIT_DELAY, Shutdown

if TYPE_CHECKING:
    from barnacle_trio.aio._guest import GuestRun


def check_lifespan_target(target: str) -> None:
    """Raise `ConfigurationError` unless ``target`` has the form ``MODULE:NAME``."""
    if ":" not in target:
        raise ConfigurationError(
            f"--lifespan expects MODULE:NAME, such as app:lifespan, got {shorten(target)}"
        )
    check_target(target)


@dataclass(frozen=True)
class Lifespan:
    """The user's ``function``, which ``target`` names."""

    target: str
    function: Callable[[], AbstractAsyncContextManager[object]]

    @staticmethod
    def load(target: str) -> Lifespan:
        module_name, _, name = target.partition(":")
        module = import_user_module(module_name)
        with reporting_user_errors(f"cannot import {target}"):  # It may be a lazy import.
            function: Any = getattr(module, name, None)
        if function is None:
            raise ConfigurationError(f"--lifespan: {module!r} has no {name}")
        if not _can_be_lifespan(function):
            raise ConfigurationError(
                "--lifespan expects a function without parameters that returns an async context "
                f"manager, but {target} is not one: write `async def {name}():` with a `yield`, "
                "and decorate it with @contextlib.asynccontextmanager"
            )
        return Lifespan(target, function)

    async def run(
        self,
        work: Callable[[Sequence[Function | State]], Awaitable[None]],
        shutdown: Shutdown,
        guest: GuestRun | None,
    ) -> None:
        """Enter the lifespan, call ``work`` with the functions that it yields, and leave it.

        ``work`` must end after a shutdown is requested. It runs in a task beside the lifespan, so
        that neither can cancel the other: calls drain after the lifespan has failed, and the code
        after its ``yield`` runs after the node has failed.

        Raises:
          CommandError: the lifespan has failed. Its traceback has been printed.
          Exception: whatever ``work`` raises.
        """
        is_entered = trio.Event()
        work_has_ended = trio.Event()
        is_left = trio.Event()

        async def run_work(value: object) -> None:
            try:
                await work(self._functions_in(value))
            finally:
                shutdown.request()
                work_has_ended.set()
                with trio.CancelScope(shield=True):
                    await is_left.wait()

        async def block(value: object) -> None:
            is_entered.set()
            nursery.start_soon(run_work, value)  # It inherits the lifespan's context variables.
            try:
                await shutdown.requested.wait()
            except trio.Cancelled as cancelled:
                # If a task of the lifespan has failed, the source is its nursery. A deadline or a
                # call of `cancel` is a planned exit. On asyncio, the source is unknown.
                shutdown.request(is_failure=guest is not None or cancelled.source == "nursery")
                raise
            finally:
                shutdown.request()
                # A function that is stuck keeps the node open, but must not prevent the cleanup.
                with trio.move_on_after(shutdown.grace + EXIT_DELAY, shield=True):
                    await work_has_ended.wait()

        scope = trio.CancelScope()
        shutdown.lifespan = self.target
        async with trio.open_nursery() as nursery:
            nursery.start_soon(shutdown.cancel_start, scope, is_entered.is_set)
            try:
                with (
                    reporting_user_errors(f"the lifespan {self.target} failed", in_worker=True),
                    scope,
                ):
                    await self._enter(block, guest)
            finally:
                shutdown.lifespan = None
                shutdown.request()
                is_left.set()

    async def _enter(
        self, block: Callable[[object], Awaitable[None]], guest: GuestRun | None
    ) -> None:
        """Run a Trio function inside the context manager, which runs in the user's event loop."""

        async def enter(block: Callable[[object], Awaitable[None]]) -> None:
            async with self.function() as value:
                await block(value)

        if guest is None:
            await enter(block)
        else:
            from barnacle_trio._execution.asyncio_executor import run_in_asyncio

            await run_in_asyncio(
                guest.loop, self.target, enter, lambda value: guest.call(partial(block, value))
            )

    def _functions_in(self, value: object) -> list[Function | State]:
        if value is None:
            return []
        is_single = is_open_keys(value)  # It is a mapping, and so would seem to be an empty list.
        items: list[Any] = list(value) if isinstance(value, Iterable) and not is_single else [value]
        if not all(isinstance(item, RemoteFunction) or is_open_keys(item) for item in items):
            # Only types are shown, because the repr of a pool may contain a password.
            types = ", ".join(sorted({type(item).__name__ for item in items}))
            found = f"{type(value).__name__} of {types}" if isinstance(value, Iterable) else types
            raise ConfigurationError(
                f"expected the lifespan {self.target} to yield nothing, or a list of remote "
                f"functions such as [search.implement(...)], got {found}"
            )
        return items


def _can_be_lifespan(function: Any) -> bool:
    if inspect.isasyncgenfunction(function) or inspect.iscoroutinefunction(function):
        return False
    try:
        signature_of(function).bind()
    except TypeError:
        return False
    return True
