"""A sleep that other code can cut short."""

import math

import trio


class Alarm:
    """Lets one task sleep until its next deadline, which other code can move forward."""

    def __init__(self) -> None:
        self._scope = trio.CancelScope()
        self._deadline = -math.inf  # A copy, because calls by key read it.

    def ring_by(self, deadline: float) -> None:
        """End the current sleep by this time. A later sleep is not affected."""
        if deadline < self._deadline:
            self._deadline = self._scope.deadline = deadline

    async def sleep_until(self, deadline: float) -> None:
        self._deadline = deadline
        with trio.move_on_at(deadline) as self._scope:
            await trio.sleep_forever()
