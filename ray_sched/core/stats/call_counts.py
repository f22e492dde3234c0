"""How many calls of each function are done, wait, and have failed, since the Ingress started."""

from __future__ import annotations

from typing import Final

from ray_sched.core.calls.queue import WaitingCalls
from ray_sched.core.catalog.registry import GENERATED_MARK
from ray_sched.core.stats.arrivals import MAX_NAME

MAX_FUNCTIONS: Final = 1000
"""The function that was counted first makes room for a further one."""


class CallCounts:
    """All versions of a function without a public name count together."""

    def __init__(self) -> None:
        self._ended: dict[str, tuple[int, int]] = {}

    def add(self, function: str, done: int, failed: int) -> None:
        name = function[:MAX_NAME].partition(GENERATED_MARK)[0]
        done_before, failed_before = self._ended.get(name, (0, 0))
        self._ended[name] = done_before + done, failed_before + failed
        if len(self._ended) > MAX_FUNCTIONS:
            del self._ended[next(iter(self._ended))]

    def by_function(self, waiting: WaitingCalls) -> dict[str, dict[str, int]]:
        counts = {
            name: {"done": done, "waiting": 0, "failed": failed}
            for name, (done, failed) in self._ended.items()
        }
        for (is_dag, function, _), number in waiting.number.items():
            if not is_dag:
                name = function.partition(GENERATED_MARK)[0]
                counts.setdefault(name, {"done": 0, "waiting": 0, "failed": 0})["waiting"] += number
        return counts
