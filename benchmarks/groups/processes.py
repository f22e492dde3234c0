"""What each process of a group uses: CPU time without calls, and memory before and after many calls.

    python -m benchmarks.groups.processes [--seconds 30] [--calls 1000000]

Ends with exit code 1 if a process without calls uses more than 1 % of a core.
"""

from __future__ import annotations

import argparse
import contextlib
import sys
import time
from typing import Final, NamedTuple

import psutil

import ray_sched
from benchmarks.harness.scheduler import Scheduler, status_of

SCHEDULER_IP: Final = "127.0.17.82"
EXECUTORS: Final = 3
SETTLE_S: Final = 20.0
"""Time after the start in which the processes still have something to do."""
WAITING: Final = 100_000
MOST_BYTES: Final = 2000
MOST_CPU: Final = 0.01
AT_ONCE: Final = 1000


class Usage(NamedTuple):
    cpu_s: float
    memory_mb: float
    """Memory that the process does not share."""


def usage(scheduler: Scheduler) -> dict[str, Usage]:
    """Return what each actor has used, by its name and process id."""
    found: dict[str, Usage] = {}
    for process in psutil.Process(scheduler.pid).children(recursive=True):
        name = process.name() if process.status() == psutil.STATUS_ZOMBIE else process.cmdline()[0]
        if name.startswith("ray::") and "Agent" not in name:
            times = process.cpu_times()
            actor = name.removeprefix("ray::").split(".")[0]
            found[f"{actor} {process.pid}"] = Usage(
                times.user + times.system, process.memory_full_info().uss / 2**20
            )
    return found


def bytes_per_waiting_call() -> list[float]:
    """Return by how much this process and the Ingress grow."""
    both = psutil.Process(), psutil.Process(status_of(SCHEDULER_IP)["actors"]["ingress"]["pid"])
    with contextlib.closing(ray_sched.connect(SCHEDULER_IP, timeout_s=60)) as client:
        before = [process.memory_full_info().uss for process in both]
        futures = [client.submit(time.sleep, 600) for _ in range(WAITING)]
        while status_of(SCHEDULER_IP)["queue"]["calls"] < WAITING - EXECUTORS and not futures[-1].done():
            continue
        return [
            (process.memory_full_info().uss - used) / WAITING
            for process, used in zip(both, before, strict=True)
        ]


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.groups.processes", description=__doc__)
    parser.add_argument("--seconds", type=float, default=30.0)
    parser.add_argument("--calls", type=int, default=1_000_000)
    options = parser.parse_args()
    with Scheduler(SCHEDULER_IP, EXECUTORS) as scheduler:
        scheduler.await_executors(EXECUTORS)
        time.sleep(SETTLE_S)
        began, before = time.monotonic(), usage(scheduler)
        time.sleep(options.seconds)
        seconds, idle = time.monotonic() - began, usage(scheduler)
        with ray_sched.connect(SCHEDULER_IP) as client:
            for _ in range(0, options.calls, AT_ONCE):
                for future in [client.submit(abs, number) for number in range(AT_ONCE)]:
                    future.result()
        after = usage(scheduler)
        waiting = bytes_per_waiting_call()
    cpu = {actor: (idle[actor].cpu_s - before[actor].cpu_s) / seconds for actor in idle}
    print(f"{'process':30} {'CPU, idle':>10} {'MB, idle':>10}   MB after {options.calls:,} calls")
    for actor, share in sorted(cpu.items()):
        print(f"{actor:30} {share:10.2%} {idle[actor].memory_mb:10.0f} {after[actor].memory_mb:10.0f}")
    print(f"a waiting call takes {waiting[0]:.0f} bytes in the client, and {waiting[1]:.0f} in the Ingress")
    return 0 if max(cpu.values()) <= MOST_CPU and max(waiting) < MOST_BYTES else 1


if __name__ == "__main__":
    sys.exit(main())
