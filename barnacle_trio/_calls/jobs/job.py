"""`Job`, which holds the outcome of a finished job, and the errors for timeouts."""

from typing import Any, Generic, TypeVar

import trio

from barnacle_trio._base.errors import copy_exception
from barnacle_trio._base.names import NodeName

# `Job` is invariant. For a type parameter, checkers would infer covariance from the private fields.
Result = TypeVar("Result", default=Any)


class JobTimeoutError(trio.TooSlowError, TimeoutError):
    """An attempt at a job, or a call of a remote function, took longer than its ``timeout``.

    The function may have run. A plain function, or one with ``shards``, may still be running.
    """

    _without_cause: str | None = None  # The message, before `with_cause` first extended it.


class Overloaded(JobTimeoutError):
    """No worker has taken a call or a stream within its ``start_timeout``.

    A nested call by key also gets this if calls wait for each other's keys in a circle.

    The function has not run, and will not. So it is safe to repeat the call, or to answer a web
    request with the status 503.
    """


def with_cause(error: Exception, cause: str | None) -> Exception:
    """Append the reason for a wait to the message of a timeout, and return the same error.

    It replaces an earlier reason, since a call may be redirected after its timeout was described.
    """
    if cause is not None and isinstance(error, JobTimeoutError):
        error._without_cause = error._without_cause or str(error)
        error.args = (f"{error._without_cause}: {cause}",)
    return error


class Job(Generic[Result]):
    """A finished job or call; see `Node.run_jobs` and `Node.run_many`."""

    __slots__ = ("_error", "_result", "argument", "node")

    def __init__(
        self,
        argument: Any,
        result: Any = None,
        error: Exception | None = None,
        node: NodeName | None = None,
    ) -> None:
        self.argument = argument
        self.node = node
        """The node that made the last attempt."""
        self._result: Result = result
        # A traceback would refer to the frames that hold this job, and so form a cycle.
        self._error = None if error is None else error.with_traceback(None)

    def __repr__(self) -> str:
        return f"Job({self.argument!r}, {self._error or self._result!r})"

    @property
    def result(self) -> Result:
        """The return value. If the job failed, this raises what a single call would raise."""
        if self._error is not None:
            # Only a copy gets a traceback, since a cycle would keep the argument in memory.
            raise copy_exception(self._error)
        return self._result


def take_result[T](job: Job[T]) -> T:
    """Return a job's result or raise its error, and remove the error from the job.

    Otherwise, the job and the error would form a reference cycle through the traceback, which keeps
    the caller's arguments in memory.
    """
    if job._error is None:
        return job._result
    try:
        raise job._error
    finally:
        job._error = None
