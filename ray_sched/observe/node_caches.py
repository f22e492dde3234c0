"""Adds up the cache counters of executors by node, for `ray-sched status` and the web page."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from ray_sched.core.runs.load import CACHE_COUNTS


def node_caches(statuses: Iterable[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Return the counters of each node whose executors have read a large input, from the actors' statuses."""
    nodes: dict[str, dict[str, int]] = {}
    for status in statuses:
        if any(map(status.get, CACHE_COUNTS)):
            totals = nodes.setdefault(status["ip"], dict.fromkeys(CACHE_COUNTS, 0))
            for name in CACHE_COUNTS:
                totals[name] += status[name]
    return [{"machine": ip, **nodes[ip]} for ip in sorted(nodes)]
