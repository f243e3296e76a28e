"""Typed topics, and the channel that converts their messages."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from typing import Any, Final, Generic, TypeVar, cast, overload

import trio

from barnacle_trio._conversion.api import ConversionError, converter_for, within_limits
from barnacle_trio._conversion.budget import NO_LIMITS
from barnacle_trio._errors import ConfigurationError
from barnacle_trio._formatting import safe_repr
from barnacle_trio._util.home_thread import HomeThread
from barnacle_trio._util.logs import LogLimiter
from .channel_events import ChannelEvent
from .subscription import MissedMessages

logger = logging.getLogger("barnacle_trio.pubsub")

T = TypeVar("T")

# Seconds between two warnings about the skipped messages of one topic.
SKIP_LOG_INTERVAL: Final = 10.0

_SKIPPED: Final = object()


class Topic(Generic[T]):
    """A topic of a `PubSub`, with the type of its messages. Pass it in place of the topic's name.

        PROGRESS = Topic("progress", Progress)

    Messages are converted as by `to_term` and `from_term`. Between Python nodes, a pydantic model
    also keeps which fields were set, and a record fits only a class of the same name.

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

    def _dump(self, message: T) -> Any:
        converter = converter_for(self._type, for_python=True, names_classes=True)
        return within_limits(NO_LIMITS, converter.dump, message)

    def _load(self, term: Any) -> Any:
        return converter_for(self._type, is_strict=True, names_classes=True).load(term)


class TopicMessages(trio.abc.ReceiveChannel[T | MissedMessages]):
    """The channel of a subscriber of a `Topic`. Created by `PubSub.subscribe`.

    It skips the messages that do not fit the topic's type.
    """

    # A message is converted as it is read. So all buffers share one term, and a topic with many
    # subscribers does not block the event loop.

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

    def __repr__(self) -> str:
        return f"<TopicMessages of {self._topic!r}>"

    async def receive(self) -> T | MissedMessages:
        """Wait for the next message. If cancelled, no message is lost.

        Raises:
          trio.EndOfChannel: the pubsub was closed, and all messages have been read.
          trio.ClosedResourceError: the block of `PubSub.subscribe` has exited.
        """
        self._thread.check()
        while True:
            if (message := self._convert(await self._channel.receive())) is not _SKIPPED:
                return cast("T | MissedMessages", message)

    def receive_nowait(self) -> T | MissedMessages:
        """Like `receive`, but raise `trio.WouldBlock` instead of waiting."""
        self._thread.check()
        while True:
            if (message := self._convert(self._channel.receive_nowait())) is not _SKIPPED:
                return cast("T | MissedMessages", message)

    async def aclose(self) -> None:
        """Discard the unread messages, and receive no further ones."""
        self._thread.check()
        await self._channel.aclose()

    def _convert(self, term: Any) -> Any:
        """Return the value of a term, or `_SKIPPED`."""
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
        return _SKIPPED


class SkippedMessages:
    """Counts and logs skipped messages. A noisy topic does not hide another one in the log."""

    def __init__(self, count: Callable[[], None]) -> None:
        self._count = count
        self._limiter = LogLimiter(SKIP_LOG_INTERVAL)

    def record(self, topic: str, problem: str) -> None:
        self._count()
        # An asyncio subscriber may still be reading when Trio, and so its clock, has stopped.
        if passed := self._limiter.record(topic, time.monotonic()):
            logger.warning(
                "a subscriber of %s skipped a message that does not fit the topic's type: %s%s",
                safe_repr(topic),
                problem,
                passed.note,
            )
