"""The spans of a short program and of its own group."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.commands import PATIENCE_S, START_TIMEOUT

pytestmark = [pytest.mark.nightly, pytest.mark.slow]

SITE = """
import os
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, ConsoleSpanExporter

exporter = ConsoleSpanExporter(out=open(os.environ["SPANS"], "a"), formatter=lambda span: span.name + "\\n")
provider = TracerProvider()
provider.add_span_processor(BatchSpanProcessor(exporter, schedule_delay_millis=3_600_000))
trace.set_tracer_provider(provider)
"""
"""`opentelemetry-instrument` sets a provider in the same way, as `sitecustomize`."""
PROGRAM = "import ray_sched; assert ray_sched.start(executors=1).submit(abs, -1).result() == 1"


def test_all_spans_are_exported_at_the_exit(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(SITE)
    spans = tmp_path / "spans"
    variables = {"PYTHONPATH": str(tmp_path), "SPANS": str(spans), "RAY_SCHED_STATE_DIR": str(tmp_path)}
    environment = os.environ | START_TIMEOUT | variables
    subprocess.run([sys.executable, "-c", PROGRAM], env=environment, check=True, timeout=PATIENCE_S)
    assert sorted(line.split()[0] for line in spans.read_text().splitlines()) == ["call", "queue", "run"]
