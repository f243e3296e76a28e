"""Decides when the next discovery round (one run of the strategy) is due."""

import math
import random
from collections.abc import Callable

import trio

# The fraction by which the poll interval varies, so that nodes that started together drift apart.
POLL_JITTER = 0.1
# Seconds from the loss of a peer to the next discovery round. The delay doubles with each round, up
# to the poll interval.
INITIAL_FAST_POLL_DELAY = 0.1
# A peer that connects without being listed by discovery triggers an early round. This is the
# minimum number of seconds between those rounds. The minimum doubles with each of them, and is
# reset when discovery lists a peer that was already connected.
INITIAL_UNLISTED_COOLDOWN = 0.5
# The minimum number of seconds between two rounds, unless a caller requests one.
MIN_ROUND_INTERVAL = 0.1


class Pacing:
    """Schedules discovery rounds at the poll interval, or sooner while the cluster is changing."""

    def __init__(self, poll_interval: float) -> None:
        self._poll_interval = poll_interval
        self._wakeup = trio.Event()
        self._round_started_at = -math.inf
        self._next_regular_round = -math.inf
        self._strategy_changed = False

        # Both are infinite unless fast polling is active.
        self._fast_poll_delay = math.inf
        self._next_fast_round = math.inf

        self._unlisted_cooldown = INITIAL_UNLISTED_COOLDOWN
        self._unlisted_cooldown_end = -math.inf

    # -- Events ------------------------------------------------------------------------------------

    def strategy_changed(self) -> None:
        """Schedule an early discovery round because the strategy has reported a change."""
        self._strategy_changed = True
        self.wake()

    def unlisted_peer_connected(self) -> None:
        """Run discovery early because a peer that discovery has not listed has connected.

        Further calls are ignored during a cooldown, which doubles each time.
        """
        now = trio.current_time()
        if now >= self._unlisted_cooldown_end:
            self._unlisted_cooldown_end = now + self._unlisted_cooldown
            self._unlisted_cooldown = min(2 * self._unlisted_cooldown, self._poll_interval)
            self.start_fast_polling()

    def reset_unlisted_cooldown(self) -> None:
        """Reset the cooldown of `unlisted_peer_connected`.

        This is called when discovery has listed a peer that was already connected.
        """
        self._unlisted_cooldown = INITIAL_UNLISTED_COOLDOWN
        self._unlisted_cooldown_end = -math.inf

    def start_fast_polling(self) -> None:
        """Run discovery at short, growing intervals because a peer was lost or has appeared."""
        self._fast_poll_delay = INITIAL_FAST_POLL_DELAY
        first_round = trio.current_time() + INITIAL_FAST_POLL_DELAY
        self._next_fast_round = min(self._next_fast_round, first_round)
        self.wake()

    # -- Rounds ------------------------------------------------------------------------------------

    def round_started(self) -> None:
        """Record the start of a discovery round, which covers all changes reported so far."""
        self._strategy_changed = False
        self._round_started_at = trio.current_time()

    def round_ended(self, awaits_change: Callable[[], bool]) -> None:
        """Record the end of a discovery round, and schedule the next one.

        Fast polling ends when its delay reaches the poll interval, or when ``awaits_change``
        returns False. That function is called only during fast polling.
        """
        jitter = POLL_JITTER * (2 * random.random() - 1)
        self._next_regular_round = self._round_started_at + self._poll_interval * (1 + jitter)
        if math.isinf(self._fast_poll_delay):
            return

        was_fast_round = self._round_started_at >= self._next_fast_round
        if was_fast_round:
            self._fast_poll_delay *= 2

        if self._fast_poll_delay >= self._poll_interval or not awaits_change():
            self._fast_poll_delay = math.inf
            self._next_fast_round = math.inf
        elif was_fast_round:
            self._next_fast_round = self._round_started_at + self._fast_poll_delay

    def next_round(self) -> float:
        """Return the time at which the next discovery round is due, on Trio's clock."""
        deadline = min(self._next_regular_round, self._next_fast_round)
        if self._strategy_changed:
            return min(deadline, self._round_started_at + MIN_ROUND_INTERVAL)
        return deadline

    # -- Waiting -----------------------------------------------------------------------------------

    def wake(self) -> None:
        """Interrupt `sleep_until`, so that the poller checks again when the next round is due."""
        self._wakeup.set()

    async def sleep_until(self, deadline: float) -> None:
        self._wakeup = trio.Event()
        with trio.move_on_at(deadline):
            await self._wakeup.wait()
