"""OpenTelemetry spans, from the client to each function."""

from __future__ import annotations

import os
import subprocess
import sys
from concurrent.futures import Future
from typing import Any

import pytest
from opentelemetry import baggage, context, propagate, trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from ray_sched.runtime import spans
from ray_sched.testing import local_group
from tests.executor.bench import Bench, failure
from tests.waiting import WAIT_S, eventually

PARENT = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"


@pytest.fixture
def exporter(monkeypatch: pytest.MonkeyPatch) -> InMemorySpanExporter:
    exporter = InMemorySpanExporter()
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", provider)  # OpenTelemetry lets nobody replace it
    return exporter


def test_a_call_is_one_trace_from_the_client_to_each_function(
    bench: Bench, exporter: InMemorySpanExporter
) -> None:
    def bad(library: object, number: int) -> None:
        raise ValueError(number)

    bench.register("incr", lambda library, number: number + 1)
    bench.register("bad", bad)
    bench.start()
    call: Future[Any] = Future()
    sent = spans.of_call("DAG 'd'", call, Future.exception)
    answer = bench.ingress.chain({"incr": [1], "bad": []}, traceparent=sent)
    assert failure(bench.ingress.result(answer))[0] == "ERROR: 2"
    call.set_result(None)

    found = exporter.get_finished_spans()
    assert [span.name for span in found] == ["queue", "run incr", "run bad", "call DAG 'd'"]
    assert [span.status.is_ok for span in found] == [True, True, False, True]
    assert {span.parent.span_id for span in found[:3] if span.parent} == {found[3].context.span_id}


def test_a_scheduled_job_starts_a_trace(bench: Bench, exporter: InMemorySpanExporter) -> None:
    bench.register("tick", lambda library: 1)
    bench.start()
    assert bench.ingress.result(bench.ingress.run("tick", schedule="hourly")) == 1
    assert [(span.name, span.parent) for span in exporter.get_finished_spans()] == [("run tick", None)]


def seen_by_function() -> tuple[str, object]:
    return trace.get_current_span().get_span_context().trace_state.to_header(), baggage.get_baggage("user")


@pytest.mark.parametrize(
    ("user", "seen"), [("a%26b%20c", "a&b c"), ("x" * 2000, None)], ids=["short", "too long"]
)
def test_a_function_gets_the_state_and_the_baggage_of_its_trace(
    exporter: InMemorySpanExporter, user: str, seen: str | None
) -> None:
    state = f"rojo=00f067aa0ba902b7,t@congo={'y' * 250},long={'z' * 226}"  # W3C asks for 512 characters
    headers = {"traceparent": PARENT, "tracestate": state, "baggage": f"user={user}"}
    with local_group() as group:
        before = context.attach(propagate.extract(headers))
        try:
            assert group.client.submit(seen_by_function).result(WAIT_S) == (state, seen)
        finally:
            context.detach(before)


def test_the_span_of_a_client_has_the_status_of_its_call(exporter: InMemorySpanExporter) -> None:
    def status_of(future: Future[Any]) -> tuple[bool, str | None]:
        def of_client() -> list[Any]:
            return [span for span in exporter.get_finished_spans() if span.kind is trace.SpanKind.CLIENT]

        future.exception(WAIT_S)
        eventually(of_client)
        (span,) = of_client()
        exporter.clear()
        return span.status.is_ok, span.attributes.get("error.type")

    with local_group() as group:
        assert status_of(group.client.submit(divmod, 1, 0)) == (False, "ZeroDivisionError")
        group.client.register(lambda library, number: 1 / number, "invert")
        group.client.register_dag("inverts", ["invert"], [])
        stored = group.client.call_dag("inverts", {"invert": [0]}, output_key="quotient")
        assert status_of(stored) == (False, "ZeroDivisionError")
        assert status_of(group.client.submit(str, "ERROR")) == (True, None)
        assert status_of(group.client.submit(bytes, 5_000_000)) == (True, None)


def test_calls_have_no_traces_if_these_are_switched_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", trace.NoOpTracerProvider())  # as with OTEL_SDK_DISABLED
    assert spans.are_on()
    assert spans.of_call("function 'f'", Future(), Future.exception) == ""


LATE_PROVIDER = """
from ray_sched.runtime import spans
print(spans.are_on())
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
print(spans.are_on())
trace.set_tracer_provider(TracerProvider())
print(spans.are_on())
"""


@pytest.mark.parametrize(
    ("variables", "expected"),
    [({}, "False False True"), ({"OTEL_PYTHON_TRACER_PROVIDER": "sdk_tracer_provider"}, "True True True")],
)
def test_a_provider_is_found_in_the_environment_or_when_it_is_set(
    variables: dict[str, str], expected: str
) -> None:
    printed = subprocess.check_output(
        [sys.executable, "-c", LATE_PROVIDER], env=os.environ | variables, text=True
    )
    assert printed.split() == expected.split()
