"""Searches among 100,000 failed jobs, and what they do to the latency of calls.

    python -m benchmarks.jobs.failed_jobs [JOBS]

The requests are those of the web page. Meanwhile, another thread makes one call after the other. The jobs are
copies of a job that has really failed, with other previews and errors, and with a traceback of 2 KB.

Limits: 1 s for the median of each request, and 50 ms for the 99th percentile of the calls during them.
"""

from __future__ import annotations

import statistics
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from typing import Any, Final

import ray_sched
from benchmarks.harness.bench import Check
from ray_sched.core.jobs.rows import Commit, Row
from ray_sched.core.slices import in_slices
from ray_sched.ingress.job_file import JobFile
from ray_sched.wire import cloudburst_pb2 as cb

ROUNDS: Final = 9
REQUESTS: Final = {
    "one job by its argument": "jobs?search=id=4711,",
    "a text in all jobs": "jobs?search=order",
    "a text only in tracebacks": "jobs?search=site-packages",
    "the count of one error": "jobs/summary?error_type=TimeoutError",
    "the overview's groups": "jobs/summary?state=failed",
}
FRAME: Final = '  File "/app/site-packages/payments/client.py", line 4711, in send\n    reply = post(order)\n'


def copy_failed_job(path: str, id: str, count: int) -> list[str]:
    """Add copies of a failed job to a store. Return the ids of those with a TimeoutError: every tenth."""

    def copy_of(row: Row, number: int) -> Row:
        value = cb.Value.FromString(row.answer)
        value.error.arguments = f"Order(id={number}, total=19.90, email='customer{number}@example.org')"
        value.error.traceback += FRAME * 22
        error = f"ValueError: card {number % 997} was declined" if number % 10 else "TimeoutError: no reply"
        return row._replace(id=ids[number], error=error, answer=value.SerializeToString())

    ids = [f"{id}{number:09}" for number in range(count)]
    with closing(JobFile(path, is_durable=False)) as file:
        file.open()
        [original] = file.by_ids([id])
        for numbers in in_slices(range(count)):
            file.commit(Commit(rows=[copy_of(original, number) for number in numbers]))
    return ids[::10]


def time_s(work: Callable[..., Any], *arguments: Any) -> float:
    began = time.perf_counter()
    work(*arguments)
    return time.perf_counter() - began


@contextmanager
def repeating(work: Callable[[], Any], times_s: list[float]) -> Iterator[None]:
    is_over = threading.Event()

    def repeat() -> None:
        while not is_over.is_set():
            times_s.append(time_s(work))

    with ThreadPoolExecutor(1) as thread:
        repeated = thread.submit(repeat)
        try:
            yield
        finally:
            is_over.set()
        repeated.result()


def p99_ms(times_s: list[float]) -> float:
    return 1000 * statistics.quantiles(times_s, n=100, method="inclusive")[-1]


def measure(client: Any) -> list[Check]:
    address, _, token = client.group.url.partition("?")
    function = client.function(abs)
    function(1).result()

    def get(path: str) -> None:
        with urllib.request.urlopen(f"{address}api/{path}&{token}") as response:
            response.read()

    alone: list[float] = []
    during: list[float] = []
    rounds = []
    for _ in range(ROUNDS):
        with repeating(lambda: function(1).result(), during):
            rounds.append({name: time_s(get, path) for name, path in REQUESTS.items()})
        with repeating(lambda: function(1).result(), alone):
            time.sleep(sum(rounds[-1].values()))
    for name, times_s in ("alone", alone), ("during searches", during):
        print(
            f"{len(times_s)} calls {name}: median {1000 * statistics.median(times_s):.2f} ms, "
            f"p99 {p99_ms(times_s):.1f} ms, longest {1000 * max(times_s):.0f} ms"
        )
    medians_s = {name: statistics.median(each[name] for each in rounds) for name in REQUESTS}
    checks = [Check(f"{name}, ms", 1000 * each, 1000, at_least=False) for name, each in medians_s.items()]
    return [*checks, Check("p99 of calls during searches, ms", p99_ms(during), 50, at_least=False)]


def main(count: int = 100_000) -> int:
    with (
        tempfile.TemporaryDirectory() as folder,
        ray_sched.start({"kvs.path": (path := f"{folder}/jobs.db")}, executors=1) as client,
    ):
        client.function(lambda: 1 / 0, name="charge").enqueue().exception()
        [failed] = client.jobs(state="failed")
        copy_failed_job(path, failed.id, count)
        assert len(client.jobs(search=f"id={count - 1},")) == 1
        checks = measure(client)
    print(*checks, sep="\n")
    return not all(check.passed for check in checks)


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
