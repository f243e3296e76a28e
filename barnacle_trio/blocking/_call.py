"""Lets a thread wait for a call, without a Trio task in between."""

from queue import SimpleQueue

from barnacle_trio._calls.jobs.job import Job
from barnacle_trio._calls.remote.call import CallJob
from ._loop import LoopThread
from ._operation import next_message
from ._reachability import HasWorker, Reachability


class BlockingJob:
    """One call of `Client.run`: it runs in the client's event loop while a thread waits for it."""

    _reachability: Reachability

    def __init__(self, loop: LoopThread, job: CallJob, has_worker: HasWorker) -> None:
        self._loop = loop
        self._job = job
        self._has_worker = has_worker
        self._results: SimpleQueue[Job] = SimpleQueue()

    def wait(self) -> Job:
        """Start the job, block until it has finished, and return it. Ctrl-C cancels the job."""
        try:
            self._loop.call_soon(self._start)
            result = next_message(self._loop, self._results)
        except BaseException:
            self._loop.call_soon(self._cancel)
            raise

        if isinstance(result, Job):
            return result
        raise self._loop.end_error()

    # -- in the loop ------------------------------------------------------------------------------

    def _start(self) -> None:
        if self._loop.session is not None:
            self._reachability = self._loop.session.reachability
            self._loop.poller.record_call()
            self._job.start(self._on_done)
            if self._job.is_unfinished:
                self._reachability.watch(self._give_up, self._has_worker)

    def _on_done(self, result: Job) -> None:
        self._reachability.unwatch(self._give_up)
        if self._loop.session is not None:  # If the loop is ending, the caller will learn why.
            if isinstance(result._error, TimeoutError):
                result._error = self._reachability.explain_timeout(result._error, self._has_worker)
            self._results.put(result)

    def _give_up(self) -> None:
        self._cancel()
        self._results.put(Job(None, error=self._reachability.unreachable_error()))

    def _cancel(self) -> None:
        self._job.cancel()
        if self._loop.session is not None:
            self._loop.session.reachability.unwatch(self._give_up)
