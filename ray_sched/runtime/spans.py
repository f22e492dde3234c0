"""OpenTelemetry spans of calls, where opentelemetry-api is installed and a tracer provider is set.

A call carries the headers of OpenTelemetry's propagators to the executor. This *trace context* has three
parts, with spaces between them: W3C's `traceparent`, the time when the call was sent in nanoseconds of Unix
time, and the other headers as a query string, if there are any.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar
from urllib.parse import parse_qsl, quote, urlencode

from ray_sched.runtime.remote_errors import title
from ray_sched.wire.sizes import MAX_NAME_BYTES

if TYPE_CHECKING:
    from opentelemetry.trace import Span

F = TypeVar("F", bound=Future[Any])

_W3C_HEADERS: Final = "traceparent", "tracestate", "baggage"
_SAFE: Final = "=,;:@/*"
"""These characters are frequent in the headers, and need no escape."""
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


def flush() -> None:
    """Export the spans that have ended. Ray kills an actor's process, so no exit hook does that."""
    if are_on():
        from opentelemetry import trace

        getattr(trace.get_tracer_provider(), "force_flush", lambda: None)()  # only an SDK's provider has it


def of_call(what: str, future: F, error_of: Callable[[F], BaseException | None]) -> str:
    """Start the span of a call, which ends with its future. Return the trace context to send with it.

    Returns "" if tracing is off, as with OTEL_SDK_DISABLED.
    """
    from opentelemetry import propagate, trace

    span = trace.get_tracer(_NAME).start_span(f"call {what}", kind=trace.SpanKind.CLIENT)

    def end(done: Any) -> None:
        if not done.cancelled() and (error := error_of(done)) is not None:
            _record(span, error)
        span.end()

    future.add_done_callback(end)
    headers: dict[str, str] = {}
    propagate.inject(headers, trace.set_span_in_context(span))
    return _carried(headers)


def of_request(headers: Mapping[str, str]) -> str:
    """Return the trace context for the call of an HTTP request; "" if the request has none."""
    if "traceparent" not in headers:
        return ""
    return _carried({name: headers[name] for name in _W3C_HEADERS if name in headers})


def _carried(headers: dict[str, str]) -> str:
    """Return the trace context with these headers. While it is too long, the longest one is removed."""
    while headers:
        others = urlencode(
            {name: text for name, text in headers.items() if name != "traceparent"}, safe=_SAFE
        )
        context = f"{quote(headers.get('traceparent', ''))} {time.time_ns()} {others}".rstrip()
        if len(context) <= MAX_NAME_BYTES:
            return context
        del headers[max(headers, key=lambda name: len(headers[name]))]
    return ""


def of_run(function: str, context: str, is_first: bool) -> AbstractContextManager[OnError | None]:
    """Return a context manager for the span in which an executor runs a function.

    With `is_first`, a span for the call's waiting time is recorded, too. The manager yields a callback that
    records the function's error. Without a trace context, there is no span, and it yields None.
    """
    return _run(function, context, is_first) if context and are_on() else nullcontext()


@contextmanager
def _run(function: str, sent: str, is_first: bool) -> Iterator[OnError]:
    from opentelemetry import context, propagate, trace

    traceparent, _, rest = sent.partition(" ")
    sent_ns, _, others = rest.partition(" ")
    parent = propagate.extract({"traceparent": traceparent, **dict(parse_qsl(others))})
    tracer = trace.get_tracer(_NAME)
    before = context.attach(parent)  # with the caller's baggage
    try:
        if is_first and sent_ns.isdecimal():
            tracer.start_span("queue", start_time=int(sent_ns)).end()
        with tracer.start_as_current_span(f"run {title(function)}", kind=trace.SpanKind.SERVER) as span:
            yield partial(_record, span)
    finally:
        context.detach(before)


def _record(span: Span, error: BaseException) -> None:
    from opentelemetry.trace import StatusCode

    span.record_exception(error)
    span.set_attribute("error.type", type(error).__name__)
    span.set_status(StatusCode.ERROR, type(error).__name__)
