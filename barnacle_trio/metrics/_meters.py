"""Recognizes an OpenTelemetry meter behind the different objects that stand for it."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple
from weakref import WeakKeyDictionary

if TYPE_CHECKING:
    from opentelemetry.metrics import Meter


class _Scope(NamedTuple):
    """What identifies a meter within its provider."""

    name: str
    version: str | None
    schema_url: str | None


class MeterTable[State]:
    """Keeps some state for each meter.

    The SDK returns the same object whenever it is asked for the same scope. But ``get_meter``
    returns a new *proxy* each time until the global provider is set, and with Logfire it always
    does. The proxies of a scope all forward to the same meter of the global provider.
    """

    def __init__(self, create_state: Callable[[], State]) -> None:
        self._create_state = create_state
        self._by_meter: WeakKeyDictionary[Meter, State] = WeakKeyDictionary()
        self._by_scope: dict[_Scope, tuple[Meter, State]] = {}  # With the scope's first proxy.
        self._proxy_instruments: list[object] = []

    def find(self, meter: Meter) -> tuple[Meter, State]:
        """Return the object on which to create the instruments of a meter, and its state."""
        scope = _Scope(meter.name, meter.version, meter.schema_url or None)
        if not _is_proxy(meter):
            if scope in self._by_scope and meter is _global_meter(scope):
                self._by_meter[meter] = self._by_scope.pop(scope)[1]  # The provider is set now.
            return meter, self._by_meter.setdefault(meter, self._create_state())

        if not _is_proxy(current := _global_meter(scope)):
            return meter, self.find(current)[1]
        return self._by_scope.setdefault(scope, (meter, self._create_state()))

    def keep(self, meter: Meter, instrument: object) -> None:
        """Keep the instrument of a proxy alive, or it may not follow a change of the provider."""
        if _is_proxy(meter):
            self._proxy_instruments.append(instrument)


def _is_proxy(meter: Meter) -> bool:
    from opentelemetry.metrics import NoOpMeter

    # The SDK is optional. If the program has not imported it, no meter is one of the SDK's.
    sdk_meter = getattr(sys.modules.get("opentelemetry.sdk.metrics"), "Meter", NoOpMeter)
    return not isinstance(meter, (sdk_meter, NoOpMeter))


def _global_meter(scope: _Scope) -> Meter:
    from opentelemetry.metrics import get_meter_provider

    return get_meter_provider().get_meter(*scope)
