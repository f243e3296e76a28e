"""Turns what a barnacle does into statistics, status and log lines. It decides nothing."""

import logging
import math
from collections import Counter
from collections.abc import Collection
from contextlib import AbstractContextManager
from dataclasses import dataclass, field, replace
from functools import partial
from shlex import quote

import trio

from barnacle_trio._base.errors import (
    DiscoveryError,
    message_for_peers,
    message_of,
    remembered_names,
)
from barnacle_trio._base.events import BarnacleState
from barnacle_trio._base.formatting import one_line, shorten
from barnacle_trio._base.logs import ALSO_AN_EVENT, CrashLimiter, SkippedItemsLog
from barnacle_trio._base.names import NodeName
from barnacle_trio._core.strategy import (
    Discovery,
    DiscoveryWarmingUp,
    is_nothing_listed,
    strategy_label,
    traits_of,
)
from barnacle_trio._status.conditions import PeerIntent
from barnacle_trio._status.journal import Redaction, Timestamp
from barnacle_trio._status.model import AnswerKind, DiscoveryStatus, PeerStatus, utc
from barnacle_trio._status.tracker import PEER_BATCH_SIZE
from .hooks import hooks_of
from .options import BarnacleConfig
from .plan import Plan
from .pruning import Postponement, PostponementCause

logger = logging.getLogger("barnacle_trio.barnacle")

INVALID_NAMES_MESSAGE = "[%s] ignoring %d of the strategy's names, which are not node names: %s"
# Frequent changes of discovery are only summarised, and no summary follows the last change. So an
# outcome that the log has left out is logged once it has lasted for this many seconds.
LASTING_OUTCOME_SECONDS = 60.0
DISCOVERY_EVENTS = {
    "complete": ("discovery_works", "discovery is complete"),
    "partial": ("discovery_partial", "discovery is partial: "),
    "failed": ("discovery_failed", "discovery failed: "),
}
MULTICAST_HINT = (
    "If nodes run on other hosts, their packets do not arrive here: many networks, "
    "including those of most clouds, do not forward multicast. If this host has several "
    "interfaces, choose the one that leads to them with interface=. "
)
KUBERNETES_HINT = (
    'A selector must match the labels of the Service, or with lookup="pods" those of the pods. '
    "If pods become ready only once they have peers, set publishNotReadyAddresses on the Service, "
    'or not_ready= with lookup="pods". '
)


@dataclass(slots=True)
class RoundStats:
    """The statistics of a barnacle's rounds. Only the `Reporter` changes them."""

    rounds: Counter[AnswerKind] = field(default_factory=Counter)
    answer: AnswerKind | None = None  # of the last round
    last_error: Exception | None = None
    last_success: Timestamp | None = None  # the last result that was complete or had fresh peers
    has_answered: bool = False  # Like a success, but a result with only this node counts too.
    failing_since: Timestamp | None = None
    refreshes: int = 0
    last_refresh: float | None = None
    restarts: int = 0
    last_restart: Timestamp | None = None


class Reporter:
    """Observes one barnacle, and contributes its view of the peers to the node's `Overview`."""

    def __init__(self, config: BarnacleConfig, plan: Plan) -> None:
        self.name = config.options.name
        self.stats = RoundStats()
        self._config = config
        self._plan = plan
        self._overview = hooks_of(config.transport, config.local).overview
        self._journal = self._overview.journal
        self._log = partial(self._journal.record, barnacle=self.name)

        self._running_since: float | None = trio.current_time()  # None in any other state
        self._is_paused = False
        self._is_leaving = False
        self._invalid_name: str | None = None  # an example from the last result
        self._listed: frozenset[NodeName] = frozenset()  # as last reported to the overview
        self._next_full_update = 0.0
        self._postponement: Postponement | None = None  # as of the last complete result

        self._invalid_names_log = SkippedItemsLog(logger, INVALID_NAMES_MESSAGE, self.name)
        self._crashes = CrashLimiter()
        self._logged_cause: PostponementCause | None = None
        self._logged_outcome = DISCOVERY_EVENTS["complete"][1]
        self._log_outcome_at = math.inf  # finite while the log lacks the current outcome
        self._has_warned = False  # A discovery warning was logged, and no recovery since.

    def attached(self) -> AbstractContextManager[None]:
        return self._overview.attached(self)

    # -- Input -------------------------------------------------------------------------------------

    async def record_discovery(self, discovery: Discovery, *, all_peers: bool) -> None:
        """Update the overview for the peers that have entered or left the discovery result.

        All other peers are updated if ``all_peers`` is true, and otherwise at most twice per poll
        interval. Updating them each time would be expensive: while a large cluster forms, there are
        many rounds, and most of them change little.
        """
        self._invalid_names_log.report(discovery.rejected)
        self._invalid_name = min(discovery.rejected, default=None)
        listed = discovery.nodes
        if discovery.kind == "partial":  # The other peers stay until the plan gives up on them.
            listed |= {*filter(self._plan.is_listed, self._listed - listed)}

        await trio.lowlevel.checkpoint()
        for count, name in enumerate((listed ^ self._listed) - {self._config.local}, start=1):
            self._overview.update_peer(name, connected=self._plan.is_connected(name))
            if count % PEER_BATCH_SIZE == 0:
                await trio.lowlevel.checkpoint()
        self._listed = listed  # Set after the loop: if it is cancelled, the next round redoes it.

        now = trio.current_time()
        if all_peers or now >= self._next_full_update:
            self._next_full_update = now + self._config.options.poll_interval / 2
            for _ in self._overview.update_all(steady=listed):
                await trio.lowlevel.checkpoint()

    def check_postponement(self, *, empty_answer: bool) -> None:
        """Store the reason why pruning is postponed, and log a warning when the cause changes."""
        now = trio.current_time()
        postponement = self._plan.pruner.postponement(now, empty_answer=empty_answer)
        self._postponement = postponement
        if postponement is None:
            self._logged_cause = None
        elif postponement.warn and postponement.cause != self._logged_cause:
            self._logged_cause = postponement.cause
            event = "discovery_samples" if postponement.cause == "samples" else "pruning_postponed"
            self._log(event, logging.WARNING, postponement.text)

    def record_round(self, error: DiscoveryError | None) -> None:
        """Count a round that did not crash, and log its outcome if it differs from the last one."""
        answer: AnswerKind = "complete"
        if error is not None:
            answer = "failed" if error.partial is None else "partial"
        self._count_round(answer, error)

        event, text = DISCOVERY_EVENTS[answer]
        redaction = None
        if error is not None:
            redaction = Redaction(
                logged=shorten(message_of(error), 500),
                stored=shorten(message_for_peers(error), 500),
            )
            text += redaction.logged
        is_problem = error is not None and not isinstance(error, DiscoveryWarmingUp)
        level = logging.WARNING if is_problem else logging.INFO
        if text == self._logged_outcome:
            if trio.current_time() >= self._log_outcome_at:
                self._log_outcome_at = math.inf
                self._log(event, level, text, error=error, redaction=redaction, extra=ALSO_AN_EVENT)
            return
        self._logged_outcome = text

        if error is None and self._has_warned:
            text = "discovery works again"
        self._has_warned = is_problem or (self._has_warned and error is not None)
        unlogged = self._journal.record_change(
            f"discovery of {self.name}",
            event,
            level,
            text,
            symptom=f"{text}; discovery is unstable",
            barnacle=self.name,
            error=error,
            redaction=redaction,
        )
        delay = math.inf if unlogged is None else LASTING_OUTCOME_SECONDS
        self._log_outcome_at = trio.current_time() + delay

    def record_crash(self, error: Exception, *, gives_up: bool) -> None:
        self._count_round("failed", error)
        self._logged_outcome = ""  # So the next round that does not crash is logged.
        self._has_warned = True
        self.stats.restarts += 1
        self.stats.last_restart = self._journal.now()

        if passed := self._crashes.record(error):
            action = "giving up after too many crashes" if gives_up else "retrying"
            text = f"a round crashed; {action}{passed.note}"
            self._log("restarted", logging.ERROR, text, error=error, traceback=True)
        else:
            logger.debug("[%s] a round crashed again: %r", self.name, error)

    def record_refresh(self) -> None:
        self.stats.refreshes += 1
        self.stats.last_refresh = trio.current_time()

    def record_state(self, state: BarnacleState) -> None:
        self._running_since = trio.current_time() if state == "running" else None
        self._is_paused = state == "paused"

    def record_drain(self) -> None:
        self._is_leaving = True

    def _count_round(self, answer: AnswerKind, error: Exception | None) -> None:
        stats = self.stats
        stats.rounds[answer] += 1
        stats.answer = answer
        stats.last_error = error

        has_answered = is_success = answer != "failed"
        if isinstance(error, DiscoveryError) and not isinstance(error, DiscoveryWarmingUp):
            fresh = {*(error.partial or ())} - remembered_names(error)
            has_answered = bool(fresh)
            # If the parts of a strategy that work find no peer, they must not hide the others.
            is_success = bool(fresh - {self._config.local})

        stats.has_answered |= has_answered
        if is_success:
            stats.failing_since = None
            stats.last_success = self._journal.now()
        else:
            stats.failing_since = stats.failing_since or self._journal.now()

    def warn_if_alone(self) -> bool:
        """Log a warning if no other node is known. Return False if the check should be repeated.

        Python prints warnings even if logging is not configured, so a user's first program does not
        wait in silence. Failures of discovery and of dials already have their own warnings.
        """
        if self._overview.tracks or self._has_warned or self.stats.restarts:
            return True

        strategy, transport, local, options = self._config
        label = one_line(strategy_label(strategy))
        if self.stats.answer is None:
            text = f"{local} is alone so far: {label} has no result yet"
            self._log("alone", logging.WARNING, text)
            return False

        traits = traits_of(strategy)
        hint = MULTICAST_HINT if traits.uses_multicast else ""
        hint += KUBERNETES_HINT if traits.uses_kubernetes else ""
        if hooks_of(transport, local).listens:
            other_name = "friend" if local.basename != "friend" else "another"
            argument = "local-epmd" if traits.is_local_epmd else f"epmd:{local}"
            hint += (
                "To try it, start another node with the same cookie in BARNACLE_COOKIE: "
                f"barnacle run --name {quote(f'{other_name}@{local.host}')} {quote(argument)}"
            )
        text = (
            f"{local} is alone: {label} found no peers. Checking again every "
            f"{options.poll_interval:g} s. {hint}"
        )
        self._log("alone", logging.WARNING, text.rstrip())
        return True

    # -- Status ------------------------------------------------------------------------------------

    def intent(self, peer: NodeName) -> PeerIntent | None:
        """Return the plan's view of a peer, for the overview. A drain ends the wish for peers."""
        intent = self._plan.intent(peer, trio.current_time())
        if intent and self._is_leaving:
            return replace(intent, wanted=False)
        return replace(intent, paused=True) if intent and self._is_paused else intent

    def peers(self, of: Collection[NodeName] | None) -> dict[str, PeerStatus]:
        if trio.lowlevel.in_trio_run():
            now = trio.current_time()
        else:  # There is no clock any more, so use the time of the last change.
            now = max((history.since for history in self._overview.tracks.values()), default=0.0)
        return {
            name: self._overview.add_details(
                NodeName(name), status, prune_at=self._plan.prune_at(name), now=now
            )
            for name, status in self._plan.status(of).items()
        }

    def discovery_status(self, now: float, next_round: float | None) -> DiscoveryStatus:
        stats = self.stats
        success = stats.last_success
        failing = stats.failing_since

        ignored = None
        if self._invalid_name is not None and stats.answer != "failed":
            ignored = f"ignored {shorten(self._invalid_name)}, which is not a name like app@host"

        error: str | None
        if stats.last_error is not None:
            error = one_line(message_for_peers(stats.last_error), 500)
        elif ignored is not None and not self._listed:
            error = ignored
        else:
            error = self._plan.pruner.sampling_warning(now)

        return DiscoveryStatus(
            strategy=one_line(strategy_label(self._config.strategy)),
            answer=stats.answer,
            named=None if success is None else self._plan.listed_count,
            last_good=None if success is None else utc(success.wall),
            last_good_s=None if success is None else now - success.clock,
            error=error,
            failing_since=None if failing is None else utc(failing.wall),
            failing_s=None if failing is None else now - failing.clock,
            next_in_s=None if next_round is None else max(0.0, next_round - now),
            pruning_postponed=None if self._postponement is None else self._postponement.text,
            ignored=ignored,
            unanswered_s=self._unanswered_for(now),
        )

    def _unanswered_for(self, now: float) -> float | None:
        """Return for how many seconds the running barnacle has waited for its first answer."""
        if self._running_since is None or self.stats.has_answered:
            return None

        # If a platform lists only the nodes whose status is healthy, its source is empty at a cold
        # start. To report that as a problem would keep it empty.
        if is_nothing_listed(self.stats.last_error):
            return None
        return now - self._running_since
