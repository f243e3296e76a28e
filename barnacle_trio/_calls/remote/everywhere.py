"""Implements `Node.run_all`: one call with the option ``node`` for each worker."""

import copy
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, Final, Self

import trio

from barnacle_trio._base.background import open_background
from barnacle_trio._base.errors import ConfigurationError, message_of
from barnacle_trio._base.formatting import join_first, one_line
from barnacle_trio._base.names import NodeName
from barnacle_trio._calls.jobs.job import Job, Overloaded
from barnacle_trio._calls.jobs.protocol import SCOPE
from barnacle_trio._calls.jobs.slots import slot_released
from barnacle_trio._calls.shards.covering import PIN, Cover
from barnacle_trio._calls.shards.holders import holders_of
from barnacle_trio.etf import Atom
from .call import Call, CallJob
from .caller import Caller
from .census import with_cordoned, workers_in
from .directory import group_of
from .incomplete import IncompleteError
from .search import Search

# All durations are in seconds.

# How long a node that is in doubt has to connect, and when a wait without any worker is logged.
DOUBT_TIMEOUT: Final = 3.0
# No event reports a peer's drain, or a change of discovery, so a waiting call polls for them.
POLL_INTERVAL: Final = 0.05

MAX_DESCRIBED_NODES: Final = 5
MAX_ERROR_CHARS: Final = 300


class _Withdrawn(Overloaded):
    """A node has stopped being a worker before it has started the call."""


class CallToAll:
    """One call of ``run_all``. As with `Call`, all conversions run in the caller's thread.

    The constructor converts the arguments, `wait` runs in the event loop, and `result` converts the
    results. Leaving a ``with`` block ends the unfinished calls as cancelled.
    """

    def __init__(self, caller: Caller, function: Any, args: Any, kwargs: Any) -> None:
        self._caller = caller
        self._model = Call(caller, "run_all", function, args, kwargs)
        self._definition = self._model.definition
        self._options = self._model.options
        self._check_function()
        self._depth = len(holders_of(self._model.request).split())
        self._model.encode_request()

        self._calls: dict[NodeName, Call] = {}
        self._running: dict[NodeName, CallJob] = {}
        self._finished: dict[NodeName, Job] = {}
        self._unreached: dict[NodeName, Exception] = {}
        self._changed = trio.Event()

    def _check_function(self) -> None:
        name = self._definition.label
        if self._options.node is not None:
            raise ConfigurationError(
                f"run_all() calls every worker, but {name}() has the option node: remove the "
                "option, or use run()"
            )
        if self._definition.shards is not None:
            raise ConfigurationError(
                f"run_all() calls every worker, but {name}() has shards=, so it runs only at the "
                "owner of its key: use run(), or declare a function with covers="
            )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exc_info: object) -> None:
        self._cancel_calls()

    def _cancel_calls(self) -> None:
        for call in tuple(self._calls.values()):
            call.cancel()

    async def wait(self, join: Callable[[], Awaitable[None]] | None = None) -> None:
        """Call the workers, and wait for them. If cancelled, cancel the calls.

        ``join`` waits until a node that has just started has met its peers.
        """
        host = self._caller.host
        host.check_open()
        self._started_at = trio.current_time()
        async with slot_released(), open_background("run_all") as nursery:
            with trio.move_on_at(self._start_deadline):
                await (join or host.joining.wait)()
                await host.groups.scope(SCOPE).wait_for_discovery()

            search = Search(host, group_of(self._definition), nursery, self._wake)
            try:
                if (shards := self._definition.covers) is None:
                    await self._call_workers(search)
                else:
                    await self._call_owners(search, shards.name)
            except BaseException:
                for job in self._running.values():
                    job.cancel()
                self._cancel_calls()  # An interrupted thread may have left its block already.
                raise

    def result(self) -> dict[NodeName, Any]:
        """Return the converted results, or raise `IncompleteError`."""
        results = {}
        errors = dict(self._unreached)
        for name in sorted(self._finished):
            try:
                results[name] = self._calls[name].result(self._finished[name])
            except Exception as error:
                errors[name] = error
        if not errors:
            return results

        errors = dict(sorted(errors.items()))
        message = _describe(self._definition.label, len(results), errors)
        raise IncompleteError(message, results, errors) from next(iter(errors.values()))

    # -- in the event loop ------------------------------------------------------------------------

    @property
    def _start_deadline(self) -> float:
        """The time after which no worker is called any more."""
        return self._started_at + min(self._options.timeout, self._options.start_timeout)

    async def _call_workers(self, search: Search) -> None:
        doubt_deadline = trio.current_time() + DOUBT_TIMEOUT
        while True:
            self._caller.host.check_open()
            search.update()
            now = trio.current_time()
            is_late = now >= self._start_deadline
            self._enforce_timeouts()
            self._withdraw_calls(search)
            for name in search.workers - search.doubts - self._calls.keys():
                if not is_late:
                    self._start_call(name)

            # A peer may have started a moment ago, so only a lost worker ends the wait for any.
            has_worker = bool(self._calls or search.workers or search.lost)
            has_waited = now >= doubt_deadline
            is_searching = (
                search.silent
                or search.is_busy(self._succeeded())
                or (search.doubts and not has_waited)
            )
            if not self._running and (is_late or (has_worker and not is_searching)):
                break
            if has_waited and not has_worker:
                self._caller.directory.report_missing(self._definition, None)
                doubt_deadline = now + DOUBT_TIMEOUT
            await self._wait_for_change()

        self._record_unreached(search, self._timeout_error)

    async def _call_owners(self, search: Search, shards: str) -> None:
        """Call the workers of a function with ``covers``, once their pins cover each shard once."""
        cover = Cover(self._caller.host, self._definition.name, shards, self._depth)
        try:
            with trio.move_on_at(self._start_deadline) as scope:
                await self._pin_shards(search, cover)
            if scope.cancelled_caught:
                search.update()
                self._record_unreached(search, partial(self._timeout_error, cover.describe_gap()))
                return

            for name in cover.masks:
                self._start_call(name, {PIN: cover.pin_id})
            while self._running:
                await self._wait_for_change()
                self._enforce_timeouts()
        finally:
            cover.release()

    async def _pin_shards(self, search: Search, cover: Cover) -> None:
        group = group_of(self._definition)
        warn_at = trio.current_time() + DOUBT_TIMEOUT
        while True:
            self._caller.host.check_open()
            search.update()
            in_service = workers_in(self._caller.host, group)
            if await cover.try_to_pin(self._all_servers(group) if self._depth else in_service):
                return

            if trio.current_time() >= warn_at:
                warn_at += DOUBT_TIMEOUT
                if in_service:
                    message = "calls of %s() are waiting: %s"
                    self._caller.host.census.log.warning(
                        message, self._definition.label, cover.describe_gap()
                    )
                else:
                    self._caller.directory.report_missing(self._definition, None)

    def _all_servers(self, group: Atom) -> set[NodeName]:
        """Include the workers that are out of service, which keep shards for running calls."""
        scope = self._caller.host.groups.scope(SCOPE)
        members = (pid for name in with_cordoned(group) for pid in scope.counts(name))
        return {NodeName(pid.node.name) for pid in members}

    def _record_unreached(self, search: Search, timeout_error: Callable[[], Exception]) -> None:
        """Record an error for each node that was not called. Without any worker, raise instead."""
        if not (self._calls or search.workers or search.lost):
            raise self._model.fail(self._timeout_error())
        for name in search.workers - self._calls.keys():
            self._unreached[name] = timeout_error()
        for name in (search.doubts | search.silent) - self._calls.keys():
            self._unreached[name] = search.explain(name)

    def _start_call(self, name: NodeName, extra: Mapping[Atom, Any] = {}) -> None:
        call = self._calls[name] = copy.copy(self._model)
        call.request = {**call.request, **extra}  # Each call also adds its own span.
        call.options = replace(self._options, node=name)
        job = self._running[name] = call.create_job()
        job.start(partial(self._on_done, name))

    def _withdraw_calls(self, search: Search) -> None:
        """Take back the calls that wait for a node which is no longer a worker, as in a drain."""
        for name in self._running.keys() - search.workers - search.doubts - search.silent:
            self._running[name].withdraw(_Withdrawn())

    def _enforce_timeouts(self) -> None:
        """End the calls that began late, and whose own timeouts would therefore expire late."""
        now = trio.current_time()
        for name, job in tuple(self._running.items()):
            if now >= self._started_at + self._options.timeout:
                job.cancel()
                error = self._caller.directory.timeout_error(
                    self._definition, self._calls[name].options
                )
                self._on_done(name, Job(None, error=error))
            elif now >= self._start_deadline:
                job.withdraw(self._timeout_error())

    def _on_done(self, name: NodeName, job: Job) -> None:
        del self._running[name]
        if isinstance(job._error, _Withdrawn):
            self._calls.pop(name).cancel()
        else:
            self._calls[name].finished_at = time.time_ns()
            self._finished[name] = job
        self._wake()

    def _succeeded(self) -> list[NodeName]:
        return [name for name, job in self._finished.items() if job._error is None]

    def _timeout_error(self, cause: str | None = None) -> Exception:
        directory = self._caller.directory
        is_overload = self._options.start_timeout < self._options.timeout
        create = directory.overloaded_error if is_overload else directory.timeout_error
        error = create(self._definition, self._options)
        return error if cause is None else type(error)(f"{error}, because {cause}")

    def _wake(self) -> None:
        self._changed.set()

    async def _wait_for_change(self) -> None:
        now = trio.current_time()
        deadlines = (self._start_deadline, self._started_at + self._options.timeout)
        with trio.move_on_at(min(at for at in (*deadlines, now + POLL_INTERVAL) if at > now)):
            await self._changed.wait()
        self._changed = trio.Event()


def _describe(function: str, result_count: int, errors: dict[NodeName, Exception]) -> str:
    problems = [
        f"{name}: {type(error).__name__}: {one_line(message_of(error), MAX_ERROR_CHARS)}"
        for name, error in errors.items()
    ]
    return (
        f"{function}() has no result from {len(errors)} of {result_count + len(errors)} nodes. "
        "Repeat the call if that is safe, or catch IncompleteError and use its results. "
        + join_first(problems, MAX_DESCRIBED_NODES)
    )
