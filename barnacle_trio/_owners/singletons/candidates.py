"""Reports the state of this node's singletons, for the status and the metrics.

A *candidate* is one call of `Node.run_singleton` or `Node.serve_singleton`. Its task records only
what it has learned about the name. The state is derived when someone asks, from that record and
from the current connections and names. A stored state would go stale, because a task can spend many
seconds in one step, such as a registration that waits for a frozen member.

This module only observes: it sends no messages, and no decision depends on it.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from itertools import chain, islice
from typing import Any

from barnacle_trio._base.formatting import one_line, safe_repr
from barnacle_trio._base.phase import Phase
from barnacle_trio._core.loop.joining import Joining
from barnacle_trio._owners.exclusive_work import ExclusiveWork
from barnacle_trio._owners.keys import Key, term_key
from barnacle_trio._owners.names.names import GlobalNames
from barnacle_trio._status.conditions import error_text
from barnacle_trio._status.model import (
    MAX_LISTED_SINGLETONS,
    MAX_SINGLETON_NAME_LENGTH,
    SINGLETON_STATES,
    SingletonsInfo,
    SingletonState,
    SingletonStatus,
)
from barnacle_trio.etf import Atom, Pid

# The characters of an error's message that the status shows.
MAX_ERROR_LENGTH = 300

JOINING_REASON = "this node is still joining the cluster"
REGISTERING_REASON = "it is trying to get its name"
LOCK_REASON = "some node has not granted its lock: the last owner may still be stopping"


@dataclass(slots=True, eq=False)
class Candidate:
    """What one call of `Node.run_singleton` or `Node.serve_singleton` knows about its name."""

    label: str
    # The global names whose holder owns the singleton. The first one that has a holder counts.
    keys: tuple[Key, ...]
    at_least: int
    # The process with which this call competes for the name.
    pid: Pid | None = None
    is_running: bool = False
    # The job has run here before, and the log says that it was cancelled.
    was_cancelled: bool = False
    # The result of the last lookup, until that process is lost.
    holder: Pid | None = None
    # The last holder that this node could not reach.
    unreachable_holder: Pid | None = None
    # The name was refused, but no lookup has found its holder.
    is_refused: bool = False
    # Why the last attempt to register the name failed.
    error: str | None = None

    def forget_attempt(self) -> None:
        """Forget the result of the last attempt to register the name."""
        self.holder = None
        self.is_refused = False
        self.error = None

    def record_error(self, error: Exception) -> None:
        self.forget_attempt()
        self.error = f"it cannot get its name: {error_text(error, MAX_ERROR_LENGTH)}"

    def record_lock_refusal(self) -> None:
        self.forget_attempt()
        self.error = LOCK_REASON

    def record_refusal(self, holder: Pid | None) -> None:
        self.forget_attempt()
        self.holder = holder
        self.is_refused = holder is None

    def record_holder_down(self, *, is_unreachable: bool) -> None:
        # If the members still report a holder that was unreachable before, then only this node has
        # no connection to it, and the job is running there.
        if not (is_unreachable and self.holder == self.unreachable_holder):
            self.unreachable_holder = self.holder if is_unreachable else None
            self.holder = None

    @contextmanager
    def running(self) -> Iterator[None]:
        """Record that the job runs during the block, which includes its cleanup."""
        self.forget_attempt()
        self.is_running = True
        try:
            yield
        finally:
            self.is_running = False
            self.forget_attempt()


class Candidates:
    """The calls of `Node.run_singleton` and `Node.serve_singleton` that have not ended yet."""

    def __init__(
        self,
        names: GlobalNames,
        joining: Joining,
        work: ExclusiveWork,
        phase: Phase,
        quorum_problem: Callable[[int], str | None],
    ) -> None:
        self._names = names
        self._joining = joining
        self._work = work
        self._phase = phase
        self._quorum_problem = quorum_problem
        self._candidates: dict[Candidate, None] = {}  # in the order of their calls

    @contextmanager
    def include(self, candidate: Candidate) -> Iterator[None]:
        """Show a candidate in the status during the block."""
        self._candidates[candidate] = None
        try:
            yield
        finally:
            del self._candidates[candidate]

    def info(self) -> SingletonsInfo | None:
        """Return the current states, or None if this node has no singletons."""
        quorum_problem = cache(self._quorum_problem)  # On a guest, each call counts all peers.
        by_state: dict[SingletonState, list[Candidate]] = {state: [] for state in SINGLETON_STATES}
        for candidate in self._candidates:
            # A node that is leaving starts no more jobs, although a standby call may return later.
            if candidate.is_running or not self._work.stopped:
                state = self._state(candidate, quorum_problem(candidate.at_least))
                by_state[state].append(candidate)

        if not any(by_state.values()):
            return None

        statuses = chain.from_iterable(
            (self._status(candidate, state) for candidate in candidates)
            for state, candidates in by_state.items()
        )
        return SingletonsInfo(
            waiting=len(by_state["waiting"]),
            running=len(by_state["running"]),
            standby=len(by_state["standby"]),
            listed=tuple(islice(statuses, MAX_LISTED_SINGLETONS)),
        )

    def _state(self, candidate: Candidate, quorum_problem: str | None) -> SingletonState:
        # An elected gen_server serves nothing while another process has its name.
        if candidate.is_running and not candidate.is_refused:
            return "running"
        if self._phase.is_cordoned:  # That is deliberate, so it needs no attention.
            return "standby"
        if quorum_problem is None and (candidate.is_refused or self._owner(candidate) is not None):
            return "standby"
        return "waiting"

    def _status(self, candidate: Candidate, state: SingletonState) -> SingletonStatus:
        owner = self._owner(candidate) if state == "standby" else None
        return SingletonStatus(
            name=candidate.label,
            state=state,
            owner=None if owner is None else owner.node.name,
            reason=self._reason(candidate) if state == "waiting" else None,
        )

    def _owner(self, candidate: Candidate) -> Pid | None:
        for key in candidate.keys:
            holder = self._names.known_holder(key, last_seen=candidate.holder)
            if holder is not None and holder != candidate.pid:
                return holder
        return None

    def _reason(self, candidate: Candidate) -> str:
        if self._joining.is_active:
            return JOINING_REASON
        return self._quorum_problem(candidate.at_least) or candidate.error or REGISTERING_REASON


def create_candidate(name: Any, at_least: int, *other_names: Any) -> Candidate:
    """Create the record of a singleton. Raises `EncodeError` if a name cannot be encoded."""
    keys = tuple(map(term_key, (name, *other_names)))
    return Candidate(singleton_label(name), keys, at_least)


def singleton_label(name: Any) -> str:
    """Return the name of a singleton as one short line, for the status and the log."""
    # A subclass of `str`, such as an enum, can have a `__str__` that differs from its value.
    text = name.name if isinstance(name, Atom) else name
    if isinstance(text, str) and text.strip():
        return one_line(str.__str__(text), MAX_SINGLETON_NAME_LENGTH)
    return safe_repr(name, MAX_SINGLETON_NAME_LENGTH)
