"""Jobs on disk, next to Celery with Redis, in turns.

    pip install 'celery[redis]'    # and put redis-server on the PATH, from Debian or conda-forge
    python -m benchmarks.jobs.rates [--fsync always] [FOLDER]

Both have three workers, keep the results, and write to a temporary folder in FOLDER. Celery acknowledges
late, and Redis has an append-only file. By default, Redis syncs that once a second, so it confirms jobs that
a loss of power would lose. With `--fsync always` it confirms a job when it is on disk, as `enqueue` does.

The exit code is 1 if a limit is missed.
"""

from __future__ import annotations

import argparse
import contextlib
import gc
import importlib
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final, NamedTuple

import ray_sched

WORKERS: Final = 3
ROUNDS: Final = 5
WAIT_S: Final = 120.0


class Queue(NamedTuple):
    enqueue: Callable[[int], Any]
    """Returns when the job is confirmed."""
    send: Callable[[int], Any]
    """Makes a job in the fastest way."""
    result: Callable[[Any], int]


@contextlib.contextmanager
def ours(folder: str) -> Iterator[Queue]:
    with ray_sched.start({"kvs.path": f"{folder}/jobs.db"}, executors=WORKERS) as client:
        echo = client.function(lambda x: x, name="echo")
        yield Queue(echo.enqueue, echo.options(detached=True), lambda job: job.result(WAIT_S))


@contextlib.contextmanager
def celery(folder: str, fsync: str) -> Iterator[Queue]:
    with celery_tasks(folder, fsync, f"-c {WORKERS}") as tasks:
        yield Queue(tasks.echo.delay, tasks.echo.delay, lambda job: job.get(WAIT_S))


@contextlib.contextmanager
def celery_tasks(folder: str, fsync: str, pool: str) -> Iterator[Any]:
    """Run Redis, and a worker with the options in `pool`. Yield the module of the tasks."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    os.environ["REDIS_URL"] = f"redis://127.0.0.1:{port}"
    redis = f"redis-server --bind 127.0.0.1 --port {port} --appendonly yes --appendfsync {fsync}".split()
    worker = f"-m celery -q -A benchmarks.jobs.job_tasks worker {pool} --without-mingle --without-gossip"
    with _running(*redis, "--save", "", "--dir", folder), _running(sys.executable, *worker.split()):
        tasks = importlib.import_module("benchmarks.jobs.job_tasks")
        with tasks.app.connection() as connection:
            connection.ensure_connection(timeout=WAIT_S)
        yield tasks
        gc.collect()  # Celery's results unsubscribe when they are freed, and would wait for Redis


@contextlib.contextmanager
def _running(*command: str) -> Iterator[None]:
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.terminate()


def one_job(queue: Queue) -> float:
    """Return the median milliseconds from making a job to its result."""
    times = []
    for number in range(200):
        began = time.perf_counter()
        assert queue.result(queue.enqueue(number)) == number
        times.append(time.perf_counter() - began)
    return statistics.median(times) * 1e3


def many_jobs(queue: Queue) -> float:
    """Return the milliseconds from making the first job to having all results."""
    began = time.perf_counter()
    jobs = [*map(queue.send, range(3000))]
    assert [*map(queue.result, jobs)] == [*range(3000)]
    return (time.perf_counter() - began) * 1e3


def rate(threads: int, queue: Queue) -> float:
    """Return the confirmed jobs per second, while the workers run them."""
    count = 960
    with ThreadPoolExecutor(threads) as pool:
        began = time.perf_counter()
        [
            *pool.map(
                lambda numbers: [queue.enqueue(each).id for each in numbers],
                [range(count // threads)] * threads,
            )
        ]
        taken_s = time.perf_counter() - began
    queue.result(queue.enqueue(0))  # the queue is empty again
    return count / taken_s


ROWS: Final[list[tuple[str, Callable[[Queue], float], float | None]]] = [
    ("one job, ms", one_job, 0.5),
    ("3,000 detached calls, ms", many_jobs, 0.25),
    ("enqueue from 1 thread, per s", partial(rate, 1), None),
    ("enqueue from 16 threads, per s", partial(rate, 16), None),
]
"""Each with the limit for our figure divided by Celery's."""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("folder", nargs="?", default=".")
    parser.add_argument("--fsync", choices=("everysec", "always"), default="everysec")
    given, is_missed = parser.parse_args(), False
    with (
        tempfile.TemporaryDirectory(dir=os.path.abspath(given.folder)) as folder,
        celery(folder, given.fsync) as theirs,
        ours(folder) as own,
    ):
        for queue in own, theirs:
            one_job(queue)
        print(f"{'':32}{'ray_sched':>10}{'Celery':>10}{'ratio':>8}  limit")
        for name, measure, limit in ROWS:
            rounds = [(measure(own), measure(theirs)) for _ in range(ROUNDS)]
            a, b = map(statistics.median, zip(*rounds, strict=True))
            ratio = statistics.median(a / b for a, b in rounds)
            verdict = "" if limit is None else f"{limit} {'reached' if ratio <= limit else 'MISSED'}"
            is_missed |= limit is not None and ratio > limit
            print(f"{name:32}{a:10,.2f}{b:10,.2f}{ratio:8.2f}  {verdict}", flush=True)
    return int(is_missed)


if __name__ == "__main__":
    sys.exit(main())
