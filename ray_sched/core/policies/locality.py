"""Picks an executor on the node that caches most of the keys that a call refers to.

The share `policy.random_threshold` of the calls goes to any executor, so that other nodes cache popular keys,
too.
"""

from __future__ import annotations

from ray_sched.config import PolicyConfig
from ray_sched.core.placement.executor import Executor
from ray_sched.core.placement.executor_pool import ExecutorPool
from ray_sched.core.placement.executor_table import ExecutorTable
from ray_sched.core.policies import Request, Rng, any_usable


class LocalityPolicy:
    prefers_code = True

    def __init__(self, config: PolicyConfig) -> None:
        self._config = config

    def pick(
        self, candidates: ExecutorPool, request: Request, table: ExecutorTable, rng: Rng
    ) -> Executor | None:
        available = candidates.available.items
        if not request.references and not candidates.overloaded.items and available:
            return available[int(rng.random() * len(available))]  # the same chances as below
        if rng.random() < self._config.random_threshold or not available:
            return any_usable(candidates, self._config, rng)
        if request.references:
            ip = self._best_ip(candidates, request, table, rng)
            if ip is not None:
                available = candidates.by_ip[ip].items
        return available[int(rng.random() * len(available))]

    def _best_ip(
        self, candidates: ExecutorPool, request: Request, table: ExecutorTable, rng: Rng
    ) -> str | None:
        by_ip = candidates.by_ip
        cached: dict[str, int] = {}
        for key in request.references:
            ips = table.cached_keys.ips.get(key, ())
            # Loop over the smaller side: a key may be cached everywhere, and a function pinned once.
            few, many = (ips, by_ip) if len(ips) <= len(by_ip) else (by_ip, ips)
            for ip in few:
                if ip in many:
                    cached[ip] = cached.get(ip, 0) + 1
        if not cached:
            return None
        most = max(cached.values())
        best = sorted(ip for ip, count in cached.items() if count == most)
        return best[int(rng.random() * len(best))]
