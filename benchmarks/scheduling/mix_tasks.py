"""The functions of `benchmarks/scheduling/mixes.py`. Each returns when it, and the calls before it, ran."""

from __future__ import annotations

import asyncio
import os
import time

import ray_sched

Spans = list[tuple[int, float, float]]
"""The process, the start and the end of each call."""


def occupy(seconds: float, *before: Spans) -> Spans:
    began = time.monotonic()
    time.sleep(seconds)
    return [(os.getpid(), began, time.monotonic()), *[span for spans in before for span in spans]]


async def occupy_async(seconds: float) -> Spans:
    began = time.monotonic()
    await asyncio.sleep(seconds)
    return [(os.getpid(), began, time.monotonic())]


def occupy_nested(seconds: float) -> Spans:
    began = time.monotonic()
    inner = [span for spans in ray_sched.connect().map(occupy, [seconds] * 4) for span in spans]
    return [(os.getpid(), began, time.monotonic()), *inner]
