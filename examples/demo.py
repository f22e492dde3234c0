"""Start a cluster on this machine, call functions and DAGs in every possible way, and stop it.

    python examples/demo.py [HOST]

HOST is the address for the cluster, by default 127.0.0.1. The exit code is 0 if all results are right.
"""
# pyright: basic

from __future__ import annotations

import signal
import subprocess
import sys
from typing import Any

import ray

import ray_sched

RAY_SCHED = [sys.executable, "-m", "ray_sched.cli.main"]
TIMEOUT_S = 30.0


def check(what: str, got: Any, expected: Any) -> None:
    print(f"  {what:<52} {got!r}")
    if got != expected:
        raise SystemExit(f"demo: {what} gave {got!r}, not {expected!r}")


def square(x: int) -> int:
    return x * x


def add(x: int, y: int) -> int:
    return x + y


def run_jobs(host: str) -> None:
    with ray_sched.connect(host) as client:
        print("\nFunctions, on the executors:")
        squared = client.function(square)
        check("squared(12).result()", squared(12).result(TIMEOUT_S), 144)
        check("sum(client.map(square, range(100)))", sum(client.map(square, range(100))), 328350)

        print("\nA DAG that calls these functions:")
        added = client.function(add)

        @client.dag
        def distance(x: int, y: int) -> ray_sched.Future[int]:
            first: Any = squared(x)  # `Any`, because type checkers see a future and not the number
            second: Any = squared(y)
            return added(first, second)

        check("distance(3, 4).result()", distance(3, 4).result(TIMEOUT_S), 25)

        print("\nAs in Cloudburst, where functions have names and get a library as their first argument:")
        client.register(increase, "increase")
        client.register(double, "double")
        client.register_dag("pipeline", ["increase", "double"], [("increase", "double")])
        check("client.call_dag", client.call_dag("pipeline", {"increase": [1]}).get(TIMEOUT_S), 4)
        # The Scheduler is a Ray actor, and its methods do the same.
        scheduler: Any = ray_sched.get_scheduler(group=host)
        result = ray.get(scheduler.call_dag.remote("pipeline", {"increase": [3]}), timeout=TIMEOUT_S)
        check("ray.get(scheduler.call_dag.remote(...))", result, 8)


def increase(library: Any, x: int) -> int:
    return x + 1


def double(library: Any, x: int) -> int:
    return 2 * x


def main(host: str) -> int:
    print(f"Starting Ray, a scheduler, a key-value store and executors on {host}:", flush=True)
    up = subprocess.Popen([*RAY_SCHED, "up", "--host", host, "--temporary", "--detach"])
    try:
        code = up.wait()
    except KeyboardInterrupt:
        up.terminate()  # this stops everything that it has started
        up.wait()
        raise
    if code:
        return code
    try:
        run_jobs(host)
    finally:
        ray.shutdown()
        subprocess.run([*RAY_SCHED, "down", "--host", host], check=True)
    print("All results are right.")
    return 0


if __name__ == "__main__":
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    try:
        sys.exit(main(sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1"))
    except KeyboardInterrupt:
        sys.exit(130)
