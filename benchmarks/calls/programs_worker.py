"""A process of `programs.py`. It reads a number of seconds, calls for that long, and prints the latencies."""

from __future__ import annotations

import asyncio
import importlib
import json
import sys
import time
from typing import Any

import ray_sched

IN_FLIGHT = 4


async def call_until(fetch: Any, until: float, latencies: list[float]) -> None:
    while (began := time.monotonic()) < until:
        assert await fetch(len(latencies) + 1)
        latencies.append(time.monotonic() - began)


async def main(fetch: Any, seconds: float) -> None:
    latencies: list[float] = []
    until = time.monotonic() + seconds
    await asyncio.gather(*[call_until(fetch, until, latencies) for _ in range(IN_FLIGHT)])
    print(json.dumps(latencies), flush=True)


if __name__ == "__main__":
    with ray_sched.connect(sys.argv[1], timeout_s=60) as client:
        remote = client.function(importlib.import_module("tasks").fetch)
        remote(0).result()
        print("ready", flush=True)
        for line in sys.stdin:
            asyncio.run(main(remote, float(line)))
