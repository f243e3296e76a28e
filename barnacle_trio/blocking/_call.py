"""Lets a thread wait for a call, without a Trio task in between."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from queue import SimpleQueue
from typing import Any

from outcome import Error, Outcome, capture

from barnacle_trio._jobs.job import Job
from barnacle_trio._node.node import runtime_of
from barnacle_trio._remote.call import Call
from barnacle_trio._remote.function import RemoteFunction
from ._loop import LoopThread, callers_context
from ._operation import next_message
from ._reachability import Reachability


class BlockingCall:
    """One call of `Client.run`. Its conversions run in the loop, in the caller's context."""

    _call: Call | None = None  # Set while the call is unfinished.
    _reachability: Reachability

    def __init__(self, loop: LoopThread, *, needs_discovery: bool) -> None:
        self._loop = loop
        self._needs_discovery = needs_discovery
        self._context = callers_context()
        self._outcome: SimpleQueue[Outcome[Any]] = SimpleQueue()

    def run(
        self, function: RemoteFunction[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> Any:
        """Call a function, and wait for its result. Ctrl-C cancels the call."""
        self._loop.wait_until_ready()
        try:
            self._loop.call_soon(lambda: self._start(function, args, kwargs))
            outcome = next_message(self._loop, self._outcome)
        except BaseException:
            self._loop.call_soon(self._cancel)
            raise
        return outcome.unwrap()

    # -- in the loop ------------------------------------------------------------------------------

    def _start(
        self, function: RemoteFunction[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> None:
        if self._loop.session is None:
            return

        node, self._reachability = self._loop.session
        call = capture(self._context.run, Call, runtime_of(node).caller, function, args, kwargs)
        if isinstance(call, Error):
            self._outcome.put(call)
            return

        self._call = call.unwrap()
        if self._needs_discovery:
            self._reachability.watch(self._give_up)
        self._call.start(self._on_done)

    def _on_done(self, job: Job) -> None:
        if self._loop.session is None:  # The loop is ending, and the caller will learn why.
            self._cancel()
        elif call := self._take_call():
            self._outcome.put(capture(self._context.run, self._result, call, job))

    def _result(self, call: Call, job: Job) -> Any:
        try:
            return call.result(job)
        except TimeoutError as error:
            if self._needs_discovery:
                self._reachability.check_timeout(error)
            raise

    def _give_up(self) -> None:
        self._cancel()
        self._outcome.put(Error(self._reachability.unreachable_error()))

    def _cancel(self) -> None:
        if call := self._take_call():
            call.cancel()

    def _take_call(self) -> Call | None:
        call, self._call = self._call, None
        if call is not None:
            self._reachability.unwatch(self._give_up)
        return call
