"""Publish an actor's metrics through Ray, at intervals and never on the path of a call."""

from __future__ import annotations

import importlib.util
import logging
import threading
from collections.abc import Callable, Iterable
from typing import Any, Final

from ray.util import metrics as ray_metrics

from ray_sched.config import Config
from ray_sched.observe.metrics import BY_NAME, GAUGE, PREFIX, Sample
from ray_sched.ray_access import actor_runtime, ray_internals

log = logging.getLogger(__name__)

_EXPORTERS: Final = ("prometheus_client", "opentelemetry")
"""Packages that a Ray node needs to export metrics. `ray[default]` has them, `ray` alone does not."""


def metrics_enabled(config: Config) -> bool:
    """Return whether metrics are published. No node exports any in local mode."""
    has_node = actor_runtime.of(config.group_name).has_processes
    return has_node and bool(config.constants.metrics_period_s) and can_export()


def can_export() -> bool:
    return all(importlib.util.find_spec(package) is not None for package in _EXPORTERS)


class MetricsPublisher:
    """Publishes the samples that `read` returns, in a thread of its own, if metrics are enabled."""

    def __init__(self, config: Config, role: str, read: Callable[[], Iterable[Sample]]) -> None:
        self._read = read
        self._group = config.group_name
        self._period_s = config.constants.metrics_period_s
        self._stop_timeout_s = min(1.0, config.threads_stop_timeout_s)
        self._counted: dict[tuple[str, tuple[str, ...]], float] = {}
        self._instruments: dict[str, Any] = {}
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name=f"{role}-metrics", daemon=True)
        if metrics_enabled(config):
            self._thread.start()

    def stop(self) -> None:
        self._stopping.set()
        if self._thread.is_alive():
            self._thread.join(self._stop_timeout_s)

    def _run(self) -> None:
        while not self._stopping.is_set():
            try:
                for sample in self._read():
                    self._publish(sample)
            except Exception:  # metrics must not disturb the actor
                log.exception("cannot publish the metrics")
            self._stopping.wait(self._period_s)

    def _publish(self, sample: Sample) -> None:
        metric = BY_NAME[sample.name]
        instrument = self._instruments.get(sample.name)
        if instrument is None:
            kind = ray_metrics.Gauge if metric.kind == GAUGE else ray_metrics.Counter
            instrument = kind(PREFIX + metric.name, metric.help, (*metric.labels, "group"))
            self._instruments[sample.name] = instrument
        tags = {**dict(zip(metric.labels, sample.labels, strict=True)), "group": self._group}
        if metric.kind == GAUGE:
            instrument.set(sample.value, tags)
            return
        key = (sample.name, sample.labels)
        if key not in self._counted:  # Prometheus's `increase` ignores the first value of a series
            ray_internals.export_zero(instrument, tags)
        increase = sample.value - self._counted.setdefault(key, 0)
        if increase > 0:
            instrument.inc(increase, tags)
            self._counted[key] = sample.value
