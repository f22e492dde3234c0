"""1,000 jobs that each wait 0.5 s for an HTTP reply, in one process with 50 threads, in turns with Celery.

    python -m benchmarks.jobs.io_jobs [--rounds N] [FOLDER]

It needs Celery and Redis, and sets them up as `benchmarks/jobs/rates.py` does. The time runs from the first
`enqueue` to the last result, and cannot be less than 10 s. The exit code is 1 if the limit is missed.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Final

import psutil

import ray_sched
from benchmarks.jobs.http_task import fetch
from benchmarks.jobs.rates import WAIT_S, celery_tasks

JOBS: Final = 1000
THREADS: Final = 50
REPLY_S: Final = 0.5
LIMIT: Final = 1.1
"""For our time divided by Celery's."""
CELERY_POOL: Final = f"--pool threads -c {THREADS} --prefetch-multiplier {JOBS // THREADS}"
"""Celery may prefetch all jobs, so that its threads never wait for an acknowledgement."""


class _SlowHandler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        time.sleep(REPLY_S)
        self.send_response_only(204)
        self.end_headers()


@contextlib.contextmanager
def _slow_server() -> Iterator[str]:
    with ThreadingHTTPServer(("127.0.0.1", 0), _SlowHandler) as server:
        server.socket.listen(JOBS)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def _run(enqueue: Callable[[str], Any], url: str, count: int) -> tuple[float, int]:
    """Return the seconds for so many jobs, and the id of the one process that has run them."""
    began = time.perf_counter()
    jobs = [enqueue(url) for _ in range(count)]
    [pid] = {job.get(WAIT_S) for job in jobs}
    return time.perf_counter() - began, pid


def _children() -> set[psutil.Process]:
    return {*psutil.Process().children(recursive=True)}


def _pss_mb(processes: set[psutil.Process]) -> float:
    return float(sum(each.memory_full_info().pss for each in processes) / 1e6)


def _print_row(name: str, own: float, theirs: float) -> None:
    print(f"{name:32}{own:10,.1f}{theirs:10,.1f}{own / theirs:8.2f}", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("folder", nargs="?", default=".")
    parser.add_argument("--rounds", type=int, default=3)
    given = parser.parse_args()
    with contextlib.ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(dir=os.path.abspath(given.folder)))
        tasks = stack.enter_context(celery_tasks(folder, "everysec", CELERY_POOL))
        of_celery = _children()
        settings = {"kvs.path": f"{folder}/jobs.db", "executor.max_count": 1}
        client = stack.enter_context(ray_sched.start(settings, executors=1))
        url = stack.enter_context(_slow_server())
        sides = client.function(fetch, name="fetch", threads=THREADS).enqueue, tasks.fetch.delay
        workers = [psutil.Process(_run(enqueue, url, THREADS)[1]) for enqueue in sides]
        print(f"{'':32}{'ray_sched':>10}{'Celery':>10}{'ratio':>8}")
        ratios = []
        for _ in range(given.rounds):
            own, theirs = (_run(enqueue, url, JOBS)[0] for enqueue in sides)
            ratios.append(own / theirs)
            _print_row(f"{JOBS:,} jobs, s", own, theirs)
        _print_row("the worker, RSS in MB", *(each.memory_info().rss / 1e6 for each in workers))
        _print_row("all processes, PSS in MB", _pss_mb(_children() - of_celery), _pss_mb(of_celery))
    ratio = statistics.median(ratios)
    print(
        f"median ratio of the times {ratio:.2f}, limit {LIMIT}: {'reached' if ratio <= LIMIT else 'MISSED'}"
    )
    return int(ratio > LIMIT)


if __name__ == "__main__":
    sys.exit(main())
