"""A queue of requests of one kind. Those that wait together travel in one statement."""

import math
import random
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from itertools import islice
from time import perf_counter
from typing import NoReturn

import trio

from barnacle_trio._base.rates import backoff
from .databases.interface import Collision, Connection, StoreError, WrongStore
from .link import SILENCE, Link

TIMEOUT = 30.0  # Seconds after which a request fails. It may still take effect.
MAX_BATCH_BYTES = 4 * 1024 * 1024
MAX_RETRY_DELAY = 0.5
_MIN_RETRY_DELAY = 0.005
_EXPIRY_STEP = 0.5  # A request may fail so many seconds late, which saves a timer for each.


@dataclass(slots=True)
class _Request[Item, Answer]:
    item: Item
    size: int
    deadline: float
    on_answer: Callable[[Answer | StoreError], None] | None  # None once it has been called.

    def answer(self, answer: Answer | StoreError) -> None:
        on_answer, self.on_answer = self.on_answer, None
        if on_answer is not None:
            on_answer(answer)


class Lane[Item, Answer]:
    """Sends each batch again until it succeeds, so ``execute`` must be safe to repeat.

    Args:
      link: the connection.
      execute: returns an answer for each item.
      max_items: in one batch.
      record_time: gets the seconds of each batch that has succeeded.
    """

    def __init__(
        self,
        link: Link,
        execute: Callable[[Connection, Sequence[Item]], Awaitable[Sequence[Answer]]],
        max_items: int,
        record_time: Callable[[float], None] = lambda _seconds: None,
    ) -> None:
        self._link = link
        self._execute = execute
        self._max_items = max_items
        self._record_time = record_time
        self._clock = trio.lowlevel.current_clock()
        # It includes those that are being sent. The oldest comes first.
        self._requests: deque[_Request[Item, Answer]] = deque()
        self._idle_tasks = trio.lowlevel.ParkingLot()

    def submit(
        self, item: Item, on_answer: Callable[[Answer | StoreError], None], size: int = 0
    ) -> None:
        """Have ``on_answer`` called later, in the lane's task, so it must not raise.

        A request cannot be withdrawn.
        """
        deadline = self._clock.current_time() + TIMEOUT
        self._requests.append(_Request(item, size, deadline, on_answer))
        if self._idle_tasks:
            self._idle_tasks.unpark_all()

    async def ask(self, item: Item) -> Answer:
        """Return the answer to a request, or raise `StoreError`."""
        answers: list[Answer | StoreError] = []
        answered = trio.Event()

        def on_answer(answer: Answer | StoreError) -> None:
            answers.append(answer)
            answered.set()

        self.submit(item, on_answer)
        await answered.wait()
        if isinstance(answer := answers[0], StoreError):
            raise StoreError(str(answer))  # Other requests share that one.
        return answer

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._send_batches)
            # This needs a task of its own. If each deadline ended the current attempt, a steady
            # load would leave no attempt the time to connect after an outage.
            nursery.start_soon(self._expire_requests)

    @trio.lowlevel.enable_ki_protection
    async def _send_batches(self) -> NoReturn:
        failures = 0
        while True:  # noqa: ASYNC913 - each attempt waits for the database
            if not self._requests:
                failures = 0
                await self._idle_tasks.park()
            try:
                await self._send(self._next_batch())
                failures = 0
            except WrongStore as error:
                self._fail_until(math.inf, error)
            except StoreError as error:
                failures += 1
                limit = 4 * _MIN_RETRY_DELAY if type(error) is Collision else MAX_RETRY_DELAY
                await trio.sleep(random.random() * backoff(failures, _MIN_RETRY_DELAY, limit))

    def _next_batch(self) -> list[_Request[Item, Answer]]:
        batch, size = [], 0
        for request in islice(self._requests, self._max_items):
            batch.append(request)
            size += request.size
            if size >= MAX_BATCH_BYTES:
                break
        return batch

    async def _send(self, batch: list[_Request[Item, Answer]]) -> None:
        items = [request.item for request in batch]
        started_at = perf_counter()
        answers = await self._link.attempt(lambda connection: self._execute(connection, items))
        self._record_time(perf_counter() - started_at)

        for request, answer in zip(batch, answers, strict=True):
            if request.on_answer is not None:  # Otherwise, it has expired meanwhile.
                self._requests.popleft().answer(answer)

    @trio.lowlevel.enable_ki_protection
    async def _expire_requests(self) -> NoReturn:
        while True:
            if not self._requests:
                await self._idle_tasks.park()
            await trio.sleep(_EXPIRY_STEP)
            if self._requests and self._requests[0].deadline <= (now := trio.current_time()):
                problem = self._link.problem
                self._fail_until(now, StoreError(SILENCE if problem is None else problem.text))

    def _fail_until(self, deadline: float, error: StoreError) -> None:
        for _ in range(len(self._requests)):  # An answer can lead to a new request.
            if self._requests[0].deadline <= deadline:
                self._requests.popleft().answer(error)

    @property
    def is_idle(self) -> bool:
        return not self._requests
