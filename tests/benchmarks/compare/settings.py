"""The production settings of a contestant: TLS, or tracing with OpenTelemetry's SDK."""

import os
from functools import cache
from pathlib import Path

from tests.benchmarks.compare.programs import HOST

SETTING = os.environ.get("COMPARE_SETTING", "")
"""The setting of this process: ``tls``, ``tracing``, ``bare spans`` or none."""
PORT_OFFSET = {"tls": 100, "tracing": 200}.get(SETTING, 0)


def environment(setting, folder):
    """Return the variables that give a process a setting. ``folder`` is for certificates."""
    variables = {"COMPARE_SETTING": setting}
    if setting == "tls":
        from tests.support.tls_lab import Lab

        tls = Lab(Path(folder)).options(HOST)
        files = {"CERT": tls.cert, "KEY": tls.key, "CA": tls.ca}
        variables |= {f"BARNACLE_TLS_{name}": str(path) for name, path in files.items()}
    return variables


def read_pem(name):
    return Path(os.environ[f"BARNACLE_TLS_{name}"]).read_bytes()


@cache
def create_provider():
    """Return a tracer provider that samples and batches every span, and then drops it."""
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter

    provider = TracerProvider()
    provider.add_span_processor(BatchSpanProcessor(SpanExporter(), max_queue_size=100_000))
    return provider


def start_tracing():
    from opentelemetry import trace

    trace.set_tracer_provider(create_provider())


def with_bare_spans(call):
    """Add two spans to an untraced async call. That is the least that tracing can cost."""
    tracer = create_provider().get_tracer("baseline")

    async def traced(argument):
        with tracer.start_as_current_span("client"), tracer.start_as_current_span("server"):
            return await call(argument)

    return traced
