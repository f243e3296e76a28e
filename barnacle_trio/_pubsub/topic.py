"""Typed topics, and the channel that converts their messages."""

import logging
import time
from collections.abc import Callable
from typing import Any, Final, overload

import trio

from barnacle_trio._base.errors import ConfigurationError
from barnacle_trio._base.formatting import safe_repr
from barnacle_trio._base.home_thread import HomeThread
from barnacle_trio._base.logs import LogLimiter
from barnacle_trio._conversion.api import ConversionError, converter_for, within_limits
from barnacle_trio.etf import Limits
from .channel_events import ChannelEvent
from .subscription import MissedMessages

logger = logging.getLogger("barnacle_trio.pubsub")


# Seconds between two warnings about the misfits of one topic.
MISFIT_LOG_INTERVAL: Final = 10.0

_MISFIT: Final = object()  # stands for a message that does not fit the topic's type


class Topic[T]:
    """A topic of a `PubSub`, with the type of its messages. Pass it in place of the topic's name.

        PROGRESS = Topic("progress", Progress)

    Messages are converted as by `to_term` and `from_term`. Between Python nodes, a pydantic model
    also keeps which fields were set, and a record fits only a class of the same name, in which no
    field was renamed.

    A type checker cannot infer a union from the argument, so annotate such a topic:

        ORDERS: Topic[Paid | Refunded] = Topic("orders", Paid | Refunded)

    Args:
      name: the name of the topic. Elixir processes subscribe to this name.
      type: the annotation of its messages, such as ``str`` or ``list[Order]``.

    Raises:
      ConfigurationError: ``name`` is not a `str`, or the annotation is not supported.
    """

    @overload
    def __init__(self, name: str, type: type[T]) -> None: ...
    @overload
    def __init__(self: Topic[Any], name: str, type: object) -> None: ...
    def __init__(self, name: str, type: Any) -> None:  # noqa: A002
        if not isinstance(name, str):
            raise ConfigurationError(f"name must be a str, got {safe_repr(name)}")
        # The converter is not kept, because a later `register_conversion` may replace it.
        converter_for(type, is_strict=True, names_classes=True)
        self.name: Final = name
        self._type = type

    def __repr__(self) -> str:
        return f"Topic({self.name!r}, {self._type!r})"

    def _dump(self, message: T, limits: Limits) -> Any:
        converter = converter_for(self._type, for_python=True, names_classes=True, packs=True)
        return within_limits(limits, converter.dump, message)

    def _load(self, term: Any) -> T:
        message: T = converter_for(self._type, is_strict=True, names_classes=True).load(term)
        return message


def name_of(topic: object) -> str:
    """Return the name of a `Topic`, or check a plain name."""
    name = topic.name if isinstance(topic, Topic) else topic
    if not isinstance(name, str):
        raise ConfigurationError(f"topic must be a Topic or a str, got {safe_repr(topic)}")
    return name


def term_for(topic: Topic[Any] | str, message: Any, limits: Limits) -> Any:
    """Convert a message of a `Topic` to a term. With a plain name, it is a term already."""
    return topic._dump(message, limits) if isinstance(topic, Topic) else message


class TopicMessages[T](trio.abc.ReceiveChannel[T | MissedMessages]):
    """The channel of a subscriber of a `Topic`. Created by `PubSub.subscribe`.

    A `MissedMessages` reports the messages that do not fit the topic's type.
    """

    # A message is converted as it is read. So all buffers share one term, and a topic with many
    # subscribers does not block the event loop.
    #
    # A subscriber may reload all its state for each report, and would fall behind if it got one for
    # each misfit. So the messages that are in the buffer at a report form a *batch*, whose misfits
    # share one report at its end. Without that report, a subscriber that applies each message to
    # its reloaded state could undo the change of a later misfit.

    def __init__(
        self,
        channel: trio.MemoryReceiveChannel[Any],
        topic: Topic[T],
        on_skip: Callable[[str, str], None],
    ) -> None:
        self._channel = channel
        self._topic = topic
        self._on_skip = on_skip
        self._thread = HomeThread()
        self._left_in_batch = 0
        self._unreported = 0  # the number of misfits

    def __repr__(self) -> str:
        return f"<TopicMessages of {self._topic!r}>"

    async def receive(self) -> T | MissedMessages:
        """Wait for the next message. If cancelled, no message is lost.

        Raises:
          trio.EndOfChannel: the pubsub was closed, and all messages have been read.
          trio.ClosedResourceError: the block of `PubSub.subscribe` has exited.
        """
        self._thread.check()
        while self._left_in_batch or not self._unreported:
            message: T | MissedMessages = self._convert(await self._channel.receive())
            if message is not _MISFIT:
                return message

        await trio.lowlevel.checkpoint()
        return self._report_misfits()

    def receive_nowait(self) -> T | MissedMessages:
        """Like `receive`, but raise `trio.WouldBlock` instead of waiting."""
        self._thread.check()
        while self._left_in_batch or not self._unreported:
            message: T | MissedMessages = self._convert(self._channel.receive_nowait())
            if message is not _MISFIT:
                return message

        return self._report_misfits()

    async def aclose(self) -> None:
        """Discard the unread messages, and receive no further ones."""
        self._thread.check()
        self._unreported = 0
        await self._channel.aclose()

    def _report_misfits(self) -> MissedMessages:
        count, self._unreported = self._unreported, 0
        self._left_in_batch = self._channel.statistics().current_buffer_used
        return MissedMessages(count)

    def _convert(self, term: Any) -> Any:
        """Return the value of a term, or `_MISFIT`."""
        if self._left_in_batch:
            self._left_in_batch -= 1
        if type(term) is MissedMessages:
            return term

        if type(term) is ChannelEvent:
            problem = "got an event for Phoenix channels: subscribe with the topic's name alone"
        else:
            try:
                return self._topic._load(term)
            except ConversionError as error:
                problem = str(error)
            except Exception as error:  # As from a user's `__hash__`. Its text may quote a secret.
                problem = f"the conversion raised {type(error).__name__}"
        self._on_skip(self._topic.name, problem)
        self._unreported += 1
        return _MISFIT


class MisfitLog:
    """Counts and logs the messages that do not fit. A noisy topic does not hide another one."""

    def __init__(self, count: Callable[[], None]) -> None:
        self._count = count
        self._limiter = LogLimiter(MISFIT_LOG_INTERVAL)

    def record(self, topic: str, problem: str) -> None:
        self._count()
        # An asyncio subscriber may still be reading when Trio, and so its clock, has stopped.
        if passed := self._limiter.record(topic, time.monotonic()):
            logger.warning(
                "a subscriber of %s missed a message that does not fit the topic's type: %s%s",
                safe_repr(topic),
                problem,
                passed.note,
            )
