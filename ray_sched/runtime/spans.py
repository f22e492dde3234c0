"""OpenTelemetry spans of calls, where opentelemetry-api is installed and a tracer provider is set.

A call carries its span's context to the executor, as W3C's `traceparent`, a space, and the time when it was
sent in nanoseconds of Unix time.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import Any, Final

from ray_sched.runtime.remote_errors import title

_NAME: Final = "ray_sched"
_HAS_VARIABLE: Final = "OTEL_PYTHON_TRACER_PROVIDER" in os.environ
OnError = Callable[[BaseException], None]

# The import is slow. Without the variable, only a program that has imported it can have a provider.
if _HAS_VARIABLE:
    with suppress(ImportError):
        import opentelemetry.trace  # noqa: F401


def are_on() -> bool:
    """Return whether this program records spans."""
    loaded = sys.modules.get("opentelemetry.trace")
    # Without a provider, `get_tracer_provider` looks at the environment each time, which is slow.
    if loaded is None or (getattr(loaded, "_TRACER_PROVIDER", True) is None and not _HAS_VARIABLE):
        return False
    import opentelemetry.trace as trace  # waits if another thread is still importing it

    return not isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider)


def of_call(what: str, future: Future[Any]) -> str:
    """Start the span of a call, which ends with its future. Return the trace context to send with it.

    Returns "" if tracing is off, as with OTEL_SDK_DISABLED.
    """
    from opentelemetry import trace
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    span = trace.get_tracer(_NAME).start_span(f"call {what}", kind=trace.SpanKind.CLIENT)
    future.add_done_callback(lambda _: span.end())
    carrier: dict[str, str] = {}
    TraceContextTextMapPropagator().inject(carrier, trace.set_span_in_context(span))
    return carried(carrier["traceparent"]) if carrier else ""


def carried(traceparent: str) -> str:
    """Return the trace context to send with a call: `traceparent` and the current time."""
    return f"{traceparent} {time.time_ns()}"


def of_run(function: str, context: str, is_first: bool) -> AbstractContextManager[OnError | None]:
    """Return a context manager for the span in which an executor runs a function.

    With `is_first`, a span for the call's waiting time is recorded, too. The manager yields a callback that
    records the function's error. Without a trace context, there is no span, and it yields None.
    """
    return _run(function, context, is_first) if context and are_on() else nullcontext()


@contextmanager
def _run(function: str, context: str, is_first: bool) -> Iterator[OnError]:
    from opentelemetry import trace
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    traceparent, _, sent_ns = context.partition(" ")
    parent = TraceContextTextMapPropagator().extract({"traceparent": traceparent})
    tracer = trace.get_tracer(_NAME)
    if is_first and sent_ns.isdecimal():
        tracer.start_span("queue", parent, start_time=int(sent_ns)).end()
    with tracer.start_as_current_span(f"run {title(function)}", parent, kind=trace.SpanKind.SERVER) as span:

        def on_error(error: BaseException) -> None:
            span.record_exception(error)
            span.set_status(trace.StatusCode.ERROR, type(error).__name__)

        yield on_error
