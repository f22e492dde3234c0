"""The functions whose shares `policies.py` measures. Each returns its start and end time."""

from __future__ import annotations

import time

import ray_sched


def occupy(seconds: float) -> tuple[float, float]:
    began = time.monotonic()
    time.sleep(seconds)
    return began, time.monotonic()


@ray_sched.function(name="long_call")
def long_call(seconds: float) -> tuple[float, float]:
    return occupy(seconds)


@ray_sched.function(name="short_call")
def short_call(seconds: float) -> tuple[float, float]:
    return occupy(seconds)
