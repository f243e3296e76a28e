"""Validates the options of a barnacle."""

import dataclasses
import functools
import logging
from collections.abc import Iterable
from dataclasses import InitVar, field
from typing import NamedTuple, get_args

import trio

from barnacle_trio._base.callables import redacted_repr
from barnacle_trio._base.errors import ConfigurationError
from barnacle_trio._base.events import Event
from barnacle_trio._base.formatting import safe_repr
from barnacle_trio._base.names import NodeName
from barnacle_trio._base.validation import check_choice, check_count, check_seconds, is_number
from barnacle_trio._core.strategy import AnyStrategy
from barnacle_trio._core.supervision.restarts import RestartPolicy
from barnacle_trio._core.transport import Transport
from .listeners import Listener, check_listener
from .pruning import PlanOptions, Prune

logger = logging.getLogger("barnacle_trio.barnacle")

# Barnacle and libcluster take milliseconds, so an interval this long was probably copied from them.
SUSPICIOUS_POLL_INTERVAL = 1000

type ListenerOption = trio.MemorySendChannel[Event] | Iterable[trio.MemorySendChannel[Event]] | None


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Options(PlanOptions):
    """The validated options of `open_barnacle`. Durations are in seconds."""

    name: str = "barnacle"
    registered_name: str | None = None
    listener: InitVar[ListenerOption] = None
    listeners: tuple[Listener, ...] = field(init=False)
    discovery_timeout: float = 10.0
    dial_timeout: float = 7.0
    restart_policy: RestartPolicy = field(default_factory=RestartPolicy)

    def __post_init__(self, listener: ListenerOption) -> None:
        _check_non_empty("name", self.name)
        if self.registered_name is not None:
            _check_non_empty("registered_name", self.registered_name)
        check_seconds("poll_interval", self.poll_interval, finite=True)
        check_seconds("prune_after", self.prune_after, allow_zero=True)
        check_seconds("discovery_timeout", self.discovery_timeout)
        check_seconds("dial_timeout", self.dial_timeout)
        if not is_number(self.max_prune) or not 0 <= self.max_prune <= 1:
            raise ConfigurationError(
                f"max_prune must be a number between 0 and 1, got {safe_repr(self.max_prune)}"
            )
        check_count("max_dials", self.max_dials)
        check_choice("prune", self.prune, get_args(Prune))

        object.__setattr__(self, "listeners", _validate_listeners(listener))
        if self.poll_interval >= SUSPICIOUS_POLL_INTERVAL:
            _warn_about_milliseconds(self.poll_interval)


class BarnacleConfig(NamedTuple):
    """The validated arguments of a barnacle."""

    strategy: AnyStrategy
    transport: Transport
    local: NodeName
    options: Options


@functools.lru_cache  # Options are validated again at each restart, but one warning is enough.
def _warn_about_milliseconds(poll_interval: float) -> None:
    logger.warning(
        "poll_interval is in seconds, so %g means one round every %.0f minutes. "
        "If you meant milliseconds, pass poll_interval=%g",
        poll_interval,
        poll_interval / 60,
        poll_interval / 1000,
    )


def check_transport(transport: object, registered_name: str | None = None) -> NodeName:
    """Return the local node's name. Raise `ConfigurationError` if the transport is invalid."""
    required = ("name", "connect", "disconnect", "list_nodes")
    missing = [attribute for attribute in required if not hasattr(transport, attribute)]
    if missing:
        hint = ""
        if hasattr(transport, "__aenter__"):
            hint = "; enter it first: `async with ... as node`, then pass the node"
        elif isinstance(transport, str):
            hint = (
                "; pass the node instead of its name: `async with open_node(name) as node`, or "
                "aio.open_node on asyncio"
            )
        raise ConfigurationError(
            f"the transport {redacted_repr(transport)} lacks {', '.join(missing)}{hint}"
        )

    if registered_name is not None and not hasattr(transport, "serve_process"):
        raise ConfigurationError(
            f"registered_name={registered_name!r} needs a transport that can serve a process, "
            "such as a Node"
        )

    try:
        return NodeName(transport.name)  # type: ignore[attr-defined]  # checked above
    except (TypeError, ValueError) as error:
        raise ConfigurationError(f"the transport's name is invalid: {error}") from error


def _validate_listeners(listener: ListenerOption) -> tuple[Listener, ...]:
    if listener is None:
        return ()
    if isinstance(listener, Iterable) and not isinstance(listener, str):
        listeners = tuple(listener)
    else:
        listeners = (listener,)

    for channel in listeners:
        check_listener(channel)
    return listeners


def _check_non_empty(option: str, value: object) -> None:
    if not (isinstance(value, str) and value):
        raise ConfigurationError(f"{option} must be a non-empty string, got {safe_repr(value)}")


# The default values, for function signatures that list the options individually.
DEFAULTS = Options()
