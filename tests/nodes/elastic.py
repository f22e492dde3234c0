"""The settings of a group on an autoscaled cluster, and the number of its nodes."""

from __future__ import annotations

from pathlib import Path

import ray

from ray_sched.cluster.launch import config_loading
from ray_sched.config import Config

ROOT = Path(__file__).parents[2]
SHIPPED = config_loading.load(ROOT / "deploy/group.yaml", {}, {})
QUICK = {"executor.idle_timeout_s": 2.0, "constants.nodes_period_s": 0.5, "web.port": 0}
"""Shorter times than those that are shipped."""
START_S, STOP_S = 240.0, 30.0


def config(host: str, address: str) -> Config:
    return SHIPPED.replace(host=host, ray_address=address, start_timeout_s=START_S, **QUICK)


def nodes() -> int:
    """Return the number of living nodes for work."""
    return sum(node["Alive"] and node["Resources"].get("CPU", 0) > 0 for node in ray.nodes())
