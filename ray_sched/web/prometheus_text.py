"""The group's metrics in the text format of Prometheus, with the names that Ray gives them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from ray_sched.observe.metrics import GAUGE, METRICS, Sample

MEDIA_TYPE = "text/plain; version=0.0.4; charset=utf-8"


def as_text(group: str, samples: Iterable[Sample]) -> str:
    """Return the samples as text. Those of several actors that have the same labels are added up."""
    found: dict[str, dict[tuple[str, ...], float]] = defaultdict(lambda: defaultdict(float))
    for sample in samples:
        found[sample.name][sample.labels] += sample.value
    lines = []
    for metric in METRICS:
        if metric.name not in found:
            continue
        name = metric.prometheus_name
        lines.append(f"# HELP {name} {metric.help}")
        lines.append(f"# TYPE {name} {'gauge' if metric.kind == GAUGE else 'counter'}")
        for labels, value in found[metric.name].items():
            pairs = [("group", group), *zip(metric.labels, labels, strict=True)]
            named = ",".join(f'{label}="{_escaped(text)}"' for label, text in pairs)
            lines.append(f"{name}{{{named}}} {value:g}" if value < 1e6 else f"{name}{{{named}}} {value:.0f}")
    return "\n".join([*lines, ""])


def _escaped(text: str) -> str:
    return text.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")
