"""What limits and locks cost.

    python -m benchmarks.scheduling.rules [--locks 100000]

1. Calls through a limit of 1, in turns with a client that makes one call after the other.
2. Calls with ten locks while 10 other locks have a waiting call, while many have one, and with 10 again.
"""

from __future__ import annotations

import argparse
import operator
import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial

import ray_sched
from benchmarks.calls.users import EXECUTORS, IP, SETTLE_S, Contenders, compare
from benchmarks.harness import report
from benchmarks.harness.scheduler import Scheduler

CALLS = 500
ROUNDS = 5


def timed_ms(work: Callable[[], list[int]]) -> float:
    began = time.perf_counter()
    assert work() == [-number for number in range(CALLS)]
    return (time.perf_counter() - began) * 1e3


def all_at_once(functions: list[ray_sched.RemoteFunction[..., int]]) -> list[int]:
    futures = [functions[number % len(functions)](number) for number in range(CALLS)]
    return [future.result() for future in futures]


@contextmanager
def waiting(locks: int) -> Iterator[None]:
    """Let so many locks have a call that waits for an exhausted rate."""
    client = ray_sched.connect(IP)
    negate = client.function(operator.neg, name="negate").options(limit="exhausted")
    for number in range(locks):
        last = negate.options(lock=f"waiting-{number}")(number)
    assert not last.running()  # the scheduler has all of them
    try:
        yield
    finally:
        client.cancel(client.calls.program, timeout_s=600)
        client.close()


def main(locks: int) -> None:
    with ExitStack() as running:
        running.enter_context(Scheduler(IP, EXECUTORS)).await_executors(EXECUTORS)
        time.sleep(SETTLE_S)
        client = running.enter_context(ray_sched.connect(IP))
        negate = client.function(operator.neg, name="negate")
        client.limit("one", concurrency=1)
        contenders: Contenders = {
            "ours": partial(timed_ms, partial(all_at_once, [negate.options(limit="one")])),
            "one after the other": partial(timed_ms, lambda: [negate(x).result() for x in range(CALLS)]),
        }
        row = f"{CALLS} calls through a limit of 1"
        print(report.line(compare(row, contenders, {"one after the other": 2.0}, ROUNDS)), flush=True)

        client.limit("exhausted", rate="1/h")
        negate.options(limit="exhausted")(0).result()
        locked = partial(all_at_once, [negate.options(lock=f"busy-{number}") for number in range(10)])
        for count in (10, locks, 10):
            with waiting(count):
                took_ms = statistics.median(timed_ms(locked) for _ in range(ROUNDS))
            print(
                f"beside {count:,} locks with a waiting call: {took_ms / CALLS * 1e3:.0f} µs a call",
                flush=True,
            )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scheduling.rules", description=__doc__)
    parser.add_argument("--locks", type=int, default=100_000)
    main(parser.parse_args().locks)
