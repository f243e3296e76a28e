"""OpenTelemetry spans for the calls of remote functions.

OpenTelemetry is used only if the program has imported it and has set a tracer provider.
"""

from __future__ import annotations

import sys
from itertools import islice
from typing import TYPE_CHECKING, Any, NamedTuple

from barnacle_trio._base.errors import RemoteError
from barnacle_trio._base.forks import first_use
from barnacle_trio.etf import Atom
from .protocol import TRACE

if TYPE_CHECKING:
    # `_tracer_of` imports these three. An import in each function would cost time in every call.
    from opentelemetry import context, propagate, trace
    from opentelemetry.context import Context
    from opentelemetry.trace import Span, Tracer, TracerProvider

# Limits for the trace context that a peer sends.
MAX_HEADERS = 16
MAX_HEADER_BYTES = 8192


class CallSpan(NamedTuple):
    """An OpenTelemetry span, and the OpenTelemetry context that has it as its current span."""

    span: Span
    context: Context


def start_client_span(name: str, request: dict[Atom, Any]) -> CallSpan | None:
    """Start the caller's span, and add its trace headers to ``request``.

    Return None if tracing is not set up. The result must be passed to `end_span` later.
    """
    tracer = _find_tracer()
    if tracer is None:
        return None

    span = tracer.start_span(name, kind=trace.SpanKind.CLIENT, attributes=_attributes(name))
    call = CallSpan(span, trace.set_span_in_context(span))
    headers: dict[str, str] = {}
    propagate.inject(headers, call.context)
    request[TRACE] = headers
    return call


def start_server_span(name: str, node: str, request: Any) -> CallSpan | None:
    """Start the worker's span, as a child of the caller's span that ``request`` names.

    Return None if tracing is not set up. The result must be passed to `end_span` later.
    """
    tracer = _find_tracer()
    if tracer is None:
        return None

    # An empty context is the base, because the span around `Node.serve` is not this call's parent.
    parent = propagate.extract(_read_headers(request), context.Context())
    attributes = _attributes(name) | _worker_attributes(node)
    span = tracer.start_span(name, parent, trace.SpanKind.SERVER, attributes)
    return CallSpan(span, trace.set_span_in_context(span, parent))


def activate_span(call: CallSpan | None) -> Any:
    """Make a span current in this thread or task, and return a token for `deactivate_span`."""
    return None if call is None else context.attach(call.context)


def deactivate_span(token: Any) -> None:
    """Undo `activate_span`."""
    if token is not None:
        context.detach(token)


def record_worker(call: CallSpan | None, node: str | None) -> None:
    """Record in the caller's span which node the call was sent to."""
    if call is not None and node is not None:
        call.span.set_attributes(_worker_attributes(node))


def end_span(
    call: CallSpan | None, error: BaseException | None = None, end_time: int | None = None
) -> None:
    """End a span, and record the call's exception. A cancellation does not count as an error.

    ``end_time`` is a value of `time.time_ns`, and defaults to now.
    """
    if call is None:
        return

    span = call.span
    if isinstance(error, Exception):
        remote_type = error.type_name if isinstance(error, RemoteError) else None
        span.record_exception(error)
        span.set_attribute("error.type", remote_type or _qualified_name(type(error)))
        span.set_status(trace.StatusCode.ERROR, f"{type(error).__name__}: {error}")
    span.end(end_time)


def _qualified_name(cls: type) -> str:
    """Return a class's name with its module, or without it for a builtin.

    `RemoteError.type_name` has the same form, so the caller's and the worker's spans agree.
    """
    return f"{cls.__module__}.{cls.__qualname__}".removeprefix("builtins.")


def _read_headers(request: Any) -> dict[str, str]:
    headers = request.get(TRACE) if type(request) is dict else None
    if type(headers) is not dict:
        return {}

    return {
        key.decode(errors="replace"): value.decode(errors="replace")
        for key, value in islice(headers.items(), MAX_HEADERS)
        if type(key) is type(value) is bytes and len(key) + len(value) <= MAX_HEADER_BYTES
    }


def _attributes(name: str) -> dict[str, str]:
    # ``rpc.system`` is the older name of ``rpc.system.name``.
    return {"rpc.system.name": "barnacle_trio", "rpc.system": "barnacle_trio", "rpc.method": name}


def _worker_attributes(node: str) -> dict[str, str]:
    return {"barnacle.worker": str(node), "server.address": node.partition("@")[2]}


# The latest provider and its tracer. A provider need not be hashable, and Logfire's is not.
_cached_tracer: tuple[TracerProvider | None, Tracer | None] = (None, None)


def _find_tracer() -> Tracer | None:
    global _cached_tracer

    # The attribute is missing while another thread is still importing the module.
    get_provider = getattr(sys.modules.get("opentelemetry.trace"), "get_tracer_provider", None)
    if get_provider is None:
        return None

    provider = get_provider()
    cached_provider, tracer = _cached_tracer
    if provider is not cached_provider:
        tracer = _tracer_of(provider)
        _cached_tracer = (provider, tracer)
    return tracer


def _tracer_of(provider: TracerProvider) -> Tracer | None:
    global context, propagate, trace

    from opentelemetry import context, trace

    if isinstance(provider, (trace.ProxyTracerProvider, trace.NoOpTracerProvider)):
        return None

    with first_use:  # The SDK does not import this module, which every span of a call needs.
        from opentelemetry import propagate
    return provider.get_tracer("barnacle_trio")
