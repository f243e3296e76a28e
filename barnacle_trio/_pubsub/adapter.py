"""Reads the mailbox of one adapter, and reports the broadcasts that the mailbox has dropped."""

from collections import Counter
from collections.abc import Callable, Collection
from typing import Any, Protocol

from barnacle_trio._beam.processes.mailbox import Mailbox
from barnacle_trio._beam.protocol.control import OversizedPayload
from barnacle_trio.etf import Atom


class ReportLoss(Protocol):
    def __call__(self, topic: str | None, count: int = 0, *, age: float = 0.0) -> None:
        """Notify the subscribers of a topic, or of all topics if it is None, of lost messages."""


class Adapter:
    """A process that passes the messages of other nodes to the local subscribers.

    Args:
      mailbox: the mailbox of the process.
      topics: the topics that have subscribers. The collection changes with them.
      deliver: passes a topic's name, a term and a dispatcher to the subscribers.
      report_loss: tells subscribers that they have missed messages.
    """

    def __init__(
        self,
        mailbox: Mailbox,
        topics: Collection[str],
        *,
        deliver: Callable[[str, Any, Atom], None],
        report_loss: ReportLoss,
    ) -> None:
        self._mailbox = mailbox
        self._topics = topics
        self._deliver = deliver
        self._report_loss = report_loss
        # The messages that found the mailbox full, by topic. While there are any, this object is in
        # the mailbox in their place.
        self._rejected: Counter[str | None] = Counter()

        mailbox._inbox.receives_oversized = True
        mailbox._inbox.on_reject = self._on_reject

    async def run(self) -> None:
        """Handle messages until the node is closed or has drained."""
        async for message in self._mailbox:
            match message:
                case (Atom(name="forward_to_local"), bytes() as topic, term, Atom() as dispatcher):
                    self._deliver(topic.decode("utf-8", "replace"), term, dispatcher)
                case (Atom(name="barnacle_missed"), list() as topics):
                    for name in {_decode(topic) for topic in topics if type(topic) is bytes}:
                        self._report_loss(name)
                case (Atom(name="barnacle_missed"), None):
                    self._report_loss(None)
                case (Atom(name="barnacle_unsent"), list() as entries):
                    for topic_or_all, age in _parse_ages(entries).items():
                        self._report_loss(topic_or_all, age=age)
                case OversizedPayload():
                    self._report_dropped(_topic_of(message), 1)
                case _ if message is self._rejected:
                    for topic_or_all, count in self._rejected.items():
                        self._report_dropped(topic_or_all, count)
                    self._rejected.clear()

    def _report_dropped(self, topic: str | None, count: int) -> None:
        self._report_loss(topic, 0 if topic is None else count)

    def _on_reject(self, _inbox: object, message: Any) -> None:
        topic = _topic_of(message)
        if topic is None or topic in self._topics:
            if not self._rejected:
                self._mailbox._inbox.deliver_event(self._rejected)
            self._rejected[topic] += 1


def _topic_of(dropped: Any) -> str | None:
    """Return the topic of a dropped broadcast. Any other message may concern all topics."""
    match dropped.leading_elements if type(dropped) is OversizedPayload else dropped:
        case (Atom(name="forward_to_local"), bytes() as topic, *_):
            return _decode(topic)
    return None


def _parse_ages(entries: list[Any]) -> dict[str | None, float]:
    ages: dict[str | None, float] = {}
    for entry in entries:
        match entry:
            case (bytes() as topic, float() as age):
                ages[_decode(topic)] = age
            case (None, float() as age):
                ages[None] = age
    return ages


def _decode(topic: bytes) -> str:
    return topic.decode("utf-8", "replace")
