"""Retries, fair shares and batching, on real groups of two executors.

    python -m benchmarks.scheduling.policies [--rounds N] [retries] [shares] [maps]

retries: One executor fails every call at once. Jobs have `retries=3`. Six run one after the other, and then
    40 in a burst. None may fail.
shares: A backlog of 1 s calls competes with one of 50 ms calls: from two programs, and from two functions of
    one app. Each must get 40 % of the executors' busy time.
maps: A map of 20,000 items with `chunksize=500`, on a new group for each policy and round. The other policies
    may take 1.3 times as long as the default.
"""

from __future__ import annotations

import argparse
import multiprocessing
import operator
import os
import shutil
import statistics
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from functools import partial
from tempfile import TemporaryDirectory
from typing import Any, Final

import ray_sched
from benchmarks.calls.users import total_ms
from benchmarks.harness.bench import Check, await_idle, home_for_ray
from benchmarks.scheduling import policies_app

IP: Final = "127.0.13.3"
EXECUTORS: Final = 2
JOB_S: Final = 0.2
LONG_S: Final = 1.0
SHORT_S: Final = 0.05
BACKLOG_S: Final = 6.0
"""How long all executors need for one backlog."""
ITEMS: Final = 20_000
MAPS: Final = 9
POLICIES: Final = ("locality", "round-robin", "random")

Spans = list[tuple[float, float]]
"""The start and end time of each call."""


def executor_pid(seconds: float) -> int:
    time.sleep(seconds)
    return os.getpid()


@contextmanager
def group(settings: dict[str, Any]) -> Iterator[ray_sched.Client]:
    """Start a group, and yield its client when all executors take calls."""
    with ray_sched.start({"host": IP, **settings}, executors=EXECUTORS, prints=False) as client:
        while len(set(client.map(executor_pid, [0.1] * 2 * EXECUTORS))) < EXECUTORS:
            pass
        await_idle()
        yield client


def failed_jobs() -> tuple[int, int]:
    """Return how many jobs fail on an idle group, and how many in a burst."""

    def work(broken_pid: int | None) -> int:
        if os.getpid() == broken_pid:
            raise OSError("the mount is lost")
        return executor_pid(JOB_S)

    def failures(count: int) -> int:
        jobs = [function.enqueue(broken_pid) for _ in range(count)]
        return sum(job.exception() is not None for job in jobs)

    with TemporaryDirectory() as folder, group({"kvs.path": f"{folder}/jobs.db"}) as client:
        function = client.function(work, retries=3)
        broken_pid = function.enqueue(None).result()  # the worst case: this executor has loaded the code
        return sum(failures(1) for _ in range(6)), failures(40)


def retries(rounds: int) -> Iterator[Check]:
    idle, burst = zip(*[failed_jobs() for _ in range(rounds)], strict=True)
    print(f"failed jobs in each round: {list(idle)} of 6 on an idle group, {list(burst)} of 40 in a burst")
    yield Check("failed jobs", sum(idle + burst), 0, at_least=False)


def submit_backlog(function: Any, seconds: float) -> list[Any]:
    return [function(seconds) for _ in range(round(BACKLOG_S * EXECUTORS / seconds))]


def program(seconds: float, barrier: Any) -> Spans:
    with ray_sched.connect(IP) as client:
        function = client.function(policies_app.occupy, name=f"occupy-{seconds}")
        barrier.wait(timeout=60)
        return [call.result() for call in submit_backlog(function, seconds)]


def two_programs() -> list[Spans]:
    context = multiprocessing.get_context("spawn")
    with context.Manager() as manager, ProcessPoolExecutor(2, context) as pool:
        return list(pool.map(partial(program, barrier=manager.Barrier(2)), (LONG_S, SHORT_S)))


def two_functions(client: ray_sched.Client) -> list[Spans]:
    long = submit_backlog(client.function("long_call"), LONG_S)
    short = submit_backlog(client.function("short_call"), SHORT_S)
    return [[call.result() for call in calls] for calls in (long, short)]


def short_share(long: Spans, short: Spans) -> float:
    """Return the short calls' share of the busy time, until one of the backlogs has no waiting call."""
    until = min(max(began for began, _ in spans) for spans in (long, short))
    long_s, short_s = (
        sum(min(ended, until) - began for began, ended in spans if began < until) for spans in (long, short)
    )
    return short_s / (long_s + short_s)


def shares(rounds: int) -> Iterator[Check]:
    with TemporaryDirectory() as folder, group({}) as client:
        measured = {"two programs": [short_share(*two_programs()) for _ in range(rounds)]}
        shutil.copy(policies_app.__file__, folder)
        client.deploy("policies_app", folder=folder, executors=(EXECUTORS, EXECUTORS))
        await_idle()
        measured["two functions of an app"] = [short_share(*two_functions(client)) for _ in range(rounds)]
    for name, found in measured.items():
        share = statistics.median(found)
        print(f"{name}: the short calls get {share:.0%} of the time ({min(found):.0%} to {max(found):.0%})")
        yield Check("smaller share", min(share, 1 - share), 0.4, at_least=True)


def map_ms(policy: str) -> float:
    def run() -> None:
        assert sum(client.map(operator.neg, range(ITEMS), chunksize=500)) == -sum(range(ITEMS))

    with group({"policy.name": policy}) as client:
        run()
        return statistics.median(total_ms(run) for _ in range(MAPS))


def maps(rounds: int) -> Iterator[Check]:
    measured = [{policy: map_ms(policy) for policy in POLICIES} for _ in range(rounds)]
    medians = (f"{name} {statistics.median(each[name] for each in measured):.0f} ms" for name in POLICIES)
    print(f"a map of {ITEMS:,} items: {', '.join(medians)}")
    default, *others = POLICIES
    for policy in others:
        ratios = [each[policy] / each[default] for each in measured]
        yield Check.of_rounds(f"{policy}: times {default}", ratios, 1.3)


def main() -> int:
    rows = {"retries": retries, "shares": shares, "maps": maps}
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scheduling.policies", description=__doc__)
    parser.add_argument("rows", nargs="*", default=list(rows))
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    if unknown := set(options.rows) - set(rows):
        parser.error(f"rows must be among {', '.join(rows)}, got {', '.join(unknown)}")
    passed = True
    with home_for_ray() as home:
        os.environ["HOME"] = home
        for row in options.rows:
            for check in rows[row](options.rounds):
                print(f"    {check}", flush=True)
                passed &= check.passed
    return not passed


if __name__ == "__main__":
    sys.exit(main())
