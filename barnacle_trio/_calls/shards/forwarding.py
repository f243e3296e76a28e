"""Passes a call on to the owner of its key, for a caller that cannot go there itself."""

from collections.abc import Awaitable, Callable
from contextvars import Context
from typing import Any, NamedTuple

import trio

from barnacle_trio._base.errors import ProcessDown
from barnacle_trio._beam.processes.links import NOCONNECTION
from barnacle_trio._calls.jobs.protocol import ERROR, LOST, OK, Payload
from barnacle_trio._calls.jobs.queue_items import JobRequest
from barnacle_trio._calls.jobs.sessions import SubmitterSession
from barnacle_trio._execution.failure import Failure
from barnacle_trio.etf import Atom, encode

type Forward = Callable[[Any, Any], Awaitable[Any]]  # Takes a request and its key.


class Outcome(NamedTuple):
    status: Atom
    payload: Payload
    failure: Failure | None = None


class Forwarder:
    """Runs a task for each forwarded job. ``on_end`` is called after each, however it has ended."""

    def __init__(
        self,
        forward: Forward,
        encode_result: Callable[[Any], Payload],
        nursery: trio.Nursery,
        context: Context,
        on_end: Callable[[JobRequest, Outcome | None], None],
    ) -> None:
        self.jobs: dict[JobRequest, trio.CancelScope] = {}
        self._forward = forward
        self._encode_result = encode_result
        self._nursery = nursery
        self._context = context
        self._on_end = on_end

    def start(self, request: JobRequest, key: Any) -> None:
        scope = self.jobs[request] = trio.CancelScope()
        self._context.run(self._nursery.start_soon, self._run, request, key, scope)

    async def _run(self, request: JobRequest, key: Any, scope: trio.CancelScope) -> None:
        outcome = None
        try:
            with scope:
                outcome = await self._call(request, key)
        finally:
            del self.jobs[request]
            self._on_end(request, None if scope.cancel_called else outcome)

    async def _call(self, request: JobRequest, key: Any) -> Outcome:
        try:
            return Outcome(OK, self._encode_result(await self._forward(request.argument, key)))
        except ProcessDown as error:
            return describe_loss(request, error.reason)
        except trio.ClosedResourceError:
            return describe_loss(request, NOCONNECTION)
        except Exception as error:
            failure = Failure.capture(error)
            failure.take_exception()  # The owner has logged it.
            return Outcome(ERROR, encode(failure.reason), failure)


def describe_loss(request: JobRequest, reason: Any) -> Outcome:
    """Return the outcome of a job that was stopped, and may have run in part."""
    # A gen_server caller would get ``lost`` as ``busy``, which asks it to run the job again.
    return Outcome(LOST if type(request.sender) is SubmitterSession else ERROR, encode(reason))
