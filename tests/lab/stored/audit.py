"""Compares what callers and watchers have seen with the attempts that were saved."""

from bisect import bisect_left
from collections import Counter, defaultdict

from tests.lab.stored.accounts import ABSENT

PLANNED_KINDS = ("credit", "ring")
CLOCK_PRECISION = 1e-5  # seconds, of a float that counts from 1970


class Audit:
    """``chain_ends`` is the result of `Callers.read_chain_ends`.

    Attributes:
      histories: the saved attempts of each key, in order.
    """

    def __init__(self, callers, attempts, chain_ends):
        self._callers = callers
        by_id = {attempt.id: attempt for attempt in attempts}
        self.histories = {
            key: [attempt for end in ends for attempt in _chain(by_id, end)]
            for key, ends in chain_ends.items()
        }
        self.saved = [attempt for history in self.histories.values() for attempt in history]
        self._positions = {
            attempt.id: position
            for history in self.histories.values()
            for position, attempt in enumerate(history)
        }

    def counts(self):
        counts = Counter(f"saved calls of {attempt.kind}" for attempt in self.saved)
        causes = {attempt.cause for attempt in self.saved}
        for request in self._callers.requests:
            if not request.answers:
                counts[
                    f"requests in doubt, {'saved' if request.id in causes else 'not saved'}"
                ] += 1
        counts["watched states"] = sum(len(watch.attempts) for watch in self._callers.watches)
        return counts

    def find_problems(self):
        problems = [*self._callers.problems, *self._check_requests(), *self._check_transfers()]
        for key, history in self.histories.items():
            problems += self._check_timers(history)
            problems += self._check_order(key)
        for watch in self._callers.watches:
            problems += self._check_watch(watch)
        return problems

    def _check_requests(self):
        saved = defaultdict(list)
        for attempt in self.saved:
            if attempt.kind not in PLANNED_KINDS:
                saved[attempt.cause].append(attempt.id)

        for request in self._callers.requests:
            answers = {answer for _time, answer in request.answers}
            if len(saved[request.id]) > 1:
                yield f"doubled: {request} was saved as {saved[request.id]}"
            if len(answers) > 1:
                yield f"another answer: {request}"
            for answer in answers:
                if answer.is_change and answer.attempt not in saved[request.id]:
                    yield f"lost: {request}"
                if not answer.is_change and saved[request.id]:
                    yield f"saved although refused: {request}"

    def _check_transfers(self):
        planned = [attempt for attempt in self.saved if attempt.kind == "transfer"]
        credited = [attempt for attempt in self.saved if attempt.kind == "credit"]
        sources = {attempt.id: attempt.key for attempt in planned}
        expected, found = defaultdict(list), defaultdict(list)
        for attempt in planned:
            expected[attempt.key, attempt.detail].append(attempt.id)
        for attempt in credited:
            found[sources.get(attempt.cause), attempt.key].append(attempt.cause)

        for pair in {**expected, **found}:
            missing = Counter(expected[pair]) - Counter(found[pair])
            surplus = Counter(found[pair]) - Counter(expected[pair])
            if missing or surplus:
                yield f"planned calls of {pair}: {[*missing]} are lost, {[*surplus]} are surplus"
            elif expected[pair] != found[pair]:
                yield f"planned calls of {pair} ran out of order: {found[pair]}"

    def _check_timers(self, history):
        due_times = {}
        for attempt in history:
            match attempt.kind:
                case "set_timer":
                    due_times[attempt.id] = attempt.time + attempt.detail
                case "stop_timer":
                    due_times.pop(attempt.detail, None)
                case "close":
                    due_times.clear()
                case "ring" if attempt.cause not in due_times:
                    yield f"timer that was not set, or had ended: {attempt}"
                case "ring" if attempt.time + CLOCK_PRECISION < due_times.pop(attempt.cause):
                    yield f"early timer: {attempt}"
        if due_times:
            yield f"lost timers: {due_times}"

    def _position(self, key, attempt, floor):
        """Return where in its key's history a state is, or None if that is not from ``floor`` on.

        A key can be absent several times. The earliest of them asks the least of later calls.
        """
        if attempt != ABSENT:
            position = self._positions.get(attempt)
            return position if position is not None and position >= floor else None
        history = self.histories[key]
        if floor < 0:
            return floor
        return next((i for i in range(floor, len(history)) if history[i].kind == "close"), None)

    def _check_order(self, key):
        """No call or watch may see an older state than a call that had ended before it began."""
        ends = [
            (time, request.began, answer.attempt, request)
            for request in self._callers.requests
            if request.key == key
            for time, answer in request.answers
        ]
        ends += [
            (time, watch.began, attempt, f"the watch of {key} from {watch.began}")
            for watch in self._callers.watches
            if watch.key == key
            for time, attempt in watch.attempts[:1]
        ]
        times, floors = [], [-1]
        for ended, began, attempt, subject in sorted(ends, key=lambda end: end[0]):
            position = self._position(key, attempt, floors[bisect_left(times, began)])
            if position is None:
                yield f"stale or never saved: {attempt} for {subject}"
            else:
                times.append(ended)
                floors.append(max(floors[-1], position))

    def _check_watch(self, watch):
        floor = -1
        for time, attempt in watch.attempts:
            if (floor := self._position(watch.key, attempt, floor)) is None:
                yield f"a watch of {watch.key} got an older or unsaved state: {attempt} at {time}"
                return


def _chain(attempts, end):
    chain = []
    while end != ABSENT:
        chain.append(attempts[end])
        end = chain[-1].parent
    return reversed(chain)
