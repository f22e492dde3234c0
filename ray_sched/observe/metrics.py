"""All metrics.

A metric `NAME` is published through Ray as `ray_sched_NAME`. A node's Prometheus endpoint shows it as
`ray_ray_sched_NAME`, with `_total` appended for counters and histograms. Each has the label `group`.

A histogram is published as counters, one for each bound, as Prometheus itself does: `histogram_quantile`
works on them. Ray's own histogram takes 3 to 9 µs for an observation, which is too much on the path of a
call.
"""

from __future__ import annotations

import bisect
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import accumulate
from typing import Final, NamedTuple

from ray_sched.wire import cloudburst_pb2 as cb

PREFIX: Final = "ray_sched_"
COUNTER, GAUGE, HISTOGRAM = "counter", "gauge", "histogram"

REFUSED: Final = "refused_"
"""Prefix of the keys under which actors count refused requests. The error's name follows."""

STAGE_BOUNDS_S: Final = (
    0.00005, 0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.1, 0.5, 2.5, 10.0
)  # fmt: skip


@dataclass(frozen=True)
class Metric:
    name: str
    """Without the prefix. It ends with the unit, if there is one."""
    kind: str
    owner: str
    """The actor that publishes it."""
    help: str
    labels: tuple[str, ...] = ()
    """Besides `group`. Clients cannot choose their values."""

    @property
    def prometheus_name(self) -> str:
        """The name at a node's Prometheus endpoint."""
        return f"ray_{PREFIX}{self.name}" + ("" if self.kind == GAUGE else "_total")


METRICS: Final = (
    Metric("calls", COUNTER, "ingress", "Calls received, including rejected ones.", ("kind",)),
    Metric("forwarded", COUNTER, "ingress", "Requests forwarded to the Scheduler."),
    Metric(
        "errors",
        COUNTER,
        "ingress",
        "Rejected requests by protocol error code, internal errors (`failed`), and dropped messages "
        "(`dropped`).",
        ("kind",),
    ),
    Metric(
        "stage_seconds",
        HISTOGRAM,
        "ingress, scheduler",
        "Latency by stage. `turn`: one iteration of the Ingress's event loop, counted once per call in it. "
        "`forwarded`: the Scheduler's response time. `pin`: pinning a DAG. `create`: creating a DAG, "
        "including `pin`.",
        ("stage", "le"),
    ),
    Metric("waiting_calls", GAUGE, "ingress", "Queue length: calls waiting for an executor."),
    Metric("waiting_jobs", GAUGE, "ingress", "Waiting jobs, including delayed ones."),
    Metric("failed_jobs", GAUGE, "ingress", "Failed jobs that are retained and can be retried."),
    Metric(
        "oldest_waiting_job_seconds",
        GAUGE,
        "ingress",
        "Queue latency: the time since the oldest waiting job became due.",
    ),
    Metric("waiting_requests", GAUGE, "ingress", "Requests waiting for the Scheduler."),
    Metric(
        "outliers",
        GAUGE,
        "ingress",
        "1 for each executor or node on which a function is `failing` or `slow`, unlike on others; 0 after "
        "it has recovered.",
        ("address", "reason"),
    ),
    Metric("functions", GAUGE, "scheduler", "Registered functions."),
    Metric("dags", GAUGE, "scheduler", "DAGs."),
    Metric("pins", GAUGE, "policy", "Functions pinned for DAGs."),
    Metric("missing_pins", GAUGE, "policy", "Pins that DAGs need but do not have."),
    Metric(
        "executors",
        GAUGE,
        "policy",
        "Executors by state: `free`, `holding` (pinned) functions, or `overloaded`.",
        ("state", "type"),
    ),
    Metric(
        "executor_supply",
        GAUGE,
        "policy",
        "Autoscaling: executors that calls and pins need (`wanted`), that are running (`there`), or that "
        "are `starting`.",
        ("state", "type"),
    ),
    Metric("cache_hits", COUNTER, "policy", "Large inputs that an executor found on its node."),
    Metric("cache_misses", COUNTER, "policy", "Large inputs that an executor had to fetch."),
    Metric("fetched_bytes", COUNTER, "policy", "The size of the large inputs that executors fetched."),
    Metric("peers", GAUGE, "gossip", "Other schedulers, in this Ray cluster and elsewhere."),
    Metric("gossip_age_seconds", GAUGE, "gossip", "Time since the last update from a peer."),
    Metric(
        "gossip_updates",
        COUNTER,
        "gossip",
        "Gossip updates: received from peers (`taken`), `sent` to peers, and `unsent` because a peer does "
        "not accept them.",
        ("direction",),
    ),
)
BY_NAME: Final[Mapping[str, Metric]] = {metric.name: metric for metric in METRICS}


class Sample(NamedTuple):
    """Present value of a metric. Counters count from the start of the actor."""

    name: str
    value: float
    labels: tuple[str, ...] = ()
    """In the order of `Metric.labels`."""


def refusals(counts: Mapping[str, int]) -> Iterator[Sample]:
    """Yield the refused requests among an actor's counts, for each error code.

    A series has to exist before its first event, or Prometheus's `increase` misses that event.
    """
    for name, code in cb.CloudburstError.items():
        if code != cb.NO_CLOUDBURST_ERROR:
            yield Sample("errors", counts.get(REFUSED + name, 0), (name,))


class Histogram:
    """Durations of one stage."""

    def __init__(self, stage: str) -> None:
        self._stage = stage
        self._counts = [0] * (len(STAGE_BOUNDS_S) + 1)

    def observe(self, seconds: float, times: int = 1) -> None:
        """Count a duration, `times` times."""
        self._counts[bisect.bisect_left(STAGE_BOUNDS_S, seconds)] += times

    def samples(self) -> Iterator[Sample]:
        """Yield the number of durations up to each bound, and of all (`+Inf`)."""
        bounds = [*(f"{bound:g}" for bound in STAGE_BOUNDS_S), "+Inf"]
        for bound, total in zip(bounds, accumulate(self._counts), strict=True):
            yield Sample("stage_seconds", total, (self._stage, bound))
