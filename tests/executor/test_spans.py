"""OpenTelemetry spans, from the client to each function."""

from __future__ import annotations

import os
import subprocess
import sys
from concurrent.futures import Future
from typing import Any

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from ray_sched.runtime import spans
from tests.executor.bench import Bench, failure


def test_a_call_is_one_trace_from_the_client_to_each_function(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    exporter = InMemorySpanExporter()
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", provider)  # OpenTelemetry lets nobody replace it

    def bad(library: object, number: int) -> None:
        raise ValueError(number)

    bench.register("incr", lambda library, number: number + 1)
    bench.register("bad", bad)
    bench.start()
    call: Future[Any] = Future()
    context = spans.of_call("DAG 'd'", call)
    answer = bench.ingress.chain({"incr": [1], "bad": []}, traceparent=context)
    assert failure(bench.ingress.result(answer))[0] == "ERROR: 2"
    call.set_result(None)

    found = exporter.get_finished_spans()
    assert [span.name for span in found] == ["queue", "run incr", "run bad", "call DAG 'd'"]
    assert [span.status.is_ok for span in found] == [True, True, False, True]
    assert {span.parent.span_id for span in found[:3] if span.parent} == {found[3].context.span_id}


def test_calls_have_no_traces_if_these_are_switched_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OTEL_SDK_DISABLED", "true")
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", TracerProvider(shutdown_on_exit=False))
    assert spans.are_on()
    assert spans.of_call("function 'f'", Future()) == ""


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
