"""Limits the calls by key that go on after their callers have given up."""

import logging
from collections.abc import Callable
from functools import partial

import trio

from barnacle_trio._base.logs import RateLimitedLogger
from barnacle_trio._calls.jobs.scheduler import Scheduler
from barnacle_trio._calls.jobs.timers import Timers
from .keys import describe_key
from .tickets import Ticket

logger = logging.getLogger("barnacle_trio.node")

TIMEOUT = 60.0  # Seconds for which such a call may go on. If it hangs, so does its key.
# Seconds after which it no longer counts against the default slots of an async function, so that a
# few hanging keys cannot take them all. Sooner, that would let an overload pile up calls.
SLOT_SECONDS = 2.0


class AbandonedCalls:
    """The abandoned calls of one function.

    ``may_add_slots`` is true if neither threads nor the user limit the function's slots.
    """

    def __init__(self, scheduler: Scheduler, timers: Timers, *, may_add_slots: bool) -> None:
        self._scheduler = scheduler
        self._timers = timers
        self._may_add_slots = may_add_slots
        self._log = RateLimitedLogger(logger, interval=TIMEOUT)
        self._timer_of: dict[Ticket, int] = {}
        self._with_extra_slot: set[Ticket] = set()

    def add(self, ticket: Ticket, cancel: Callable[[], None]) -> None:
        """Call ``cancel`` after `TIMEOUT`, unless the ticket is discarded before."""
        ticket.holder.is_abandoned = True
        now = trio.current_time()

        def add_slot() -> None:
            time_out = partial(self._time_out, ticket, cancel)
            self._timer_of[ticket] = self._timers.add(now + TIMEOUT, time_out)
            if self._may_add_slots:
                self._with_extra_slot.add(ticket)
                self._scheduler.slots += 1

        self._timer_of[ticket] = self._timers.add(now + SLOT_SECONDS, add_slot)

    def discard(self, ticket: Ticket) -> None:
        if ticket in self._timer_of:
            self._timers.cancel(self._timer_of.pop(ticket))
        if ticket in self._with_extra_slot:
            self._with_extra_slot.remove(ticket)
            self._scheduler.slots -= 1

    def _time_out(self, ticket: Ticket, cancel: Callable[[], None]) -> None:
        self.discard(ticket)  # Calls that ignore their cancellation must not pile up.
        call = ticket.running_call()
        self._log.warning(
            "a call for the key %s has not ended %g s after its caller gave up, so it is "
            "cancelled, and the key closes: %s. Give its I/O a timeout",
            describe_key(ticket.key),
            TIMEOUT,
            ticket.label if call is None else call.describe(),
        )
        cancel()
