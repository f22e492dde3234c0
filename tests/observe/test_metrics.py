"""The list of metrics, the dashboard and documentation that repeat it, and histograms."""

from __future__ import annotations

from pathlib import Path

from hypothesis import given
from hypothesis import strategies as st

from ray_sched.observe.metrics import BY_NAME, HISTOGRAM, METRICS, STAGE_BOUNDS_S, Histogram

ROOT = Path(__file__).parents[2]


def test_names_are_unique() -> None:
    assert len(BY_NAME) == len(METRICS)
    for metric in METRICS:
        assert ("le" in metric.labels) == (metric.kind == HISTOGRAM)


def test_the_dashboard_shows_every_metric() -> None:
    dashboard = (ROOT / "deploy/grafana.json").read_text()
    for metric in METRICS:
        assert f"{metric.prometheus_name}{{" in dashboard, f"add {metric.name} to deploy/grafana.json"


@given(st.lists(st.floats(min_value=0, max_value=100)))
def test_a_histogram_counts_the_durations_up_to_each_bound(durations: list[float]) -> None:
    histogram = Histogram("turn")
    for seconds in durations:
        histogram.observe(seconds)
    counted = {sample.labels: sample.value for sample in histogram.samples()}
    assert counted.pop(("turn", "+Inf")) == len(durations)
    assert counted == {
        ("turn", f"{bound:g}"): sum(seconds <= bound for seconds in durations) for bound in STAGE_BOUNDS_S
    }
