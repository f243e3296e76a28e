"""The base class of outgoing calls that are waiting for a reply."""

from collections.abc import Callable
from functools import partial
from typing import Any

import outcome
import trio

from barnacle_trio._base.names import NodeName


class PendingReply:
    """The future result of a call to ``peer``, identified by the encoded reference ``ref``.

    The router reports signals by calling `started`, `refused`, `reply` and `down`. A subclass
    overrides the methods that apply to its kind of call.
    """

    __slots__ = ("peer", "ref", "result", "wake")

    def __init__(self, ref: bytes, peer: NodeName) -> None:
        self.ref = ref
        self.peer = peer
        self.result: outcome.Outcome[Any] | None = None
        # Called with the result when it arrives.
        self.wake: Callable[[outcome.Outcome[Any]], object] | None = None

    @trio.lowlevel.enable_ki_protection
    async def wait(self) -> Any:
        """Return the reply, or raise the error with which the call failed."""
        if self.result is not None:
            await trio.lowlevel.checkpoint()
            return self.result.unwrap()

        self.wake = partial(trio.lowlevel.reschedule, trio.lowlevel.current_task())
        return await trio.lowlevel.wait_task_rescheduled(self._abort)

    def _abort(self, _raise_cancel: object) -> trio.lowlevel.Abort:
        self.wake = None
        return trio.lowlevel.Abort.SUCCEEDED

    def _settle(self, result: outcome.Outcome[Any]) -> None:
        """Set the result and wake the caller, unless there is a result already."""
        if self.result is None:
            self.result = result
            if self.wake is not None:
                self.wake(result)

    def started(self, pid: bytes) -> None:
        """Handle a successful spawn reply. ``pid`` is the encoded pid of the new process."""

    def refused(self, reason: Any) -> None:
        """Handle a spawn reply in which the peer refuses to spawn the process."""

    def reply(self, message: Any) -> None:
        """Handle a message that was sent to the call's reference."""

    def down(self, reason: Any, hint: str | None = None) -> None:
        """Handle the exit of the called process, or the loss of its node.

        ``hint`` replaces the usual explanation of the reason in the caller's error.
        """
