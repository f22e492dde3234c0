"""The Django program of `benchmarks.jobs.transactions`: reads names of rows, and prints their times in ms."""

import os
import queue
import statistics
import sys
import threading
import time
from collections.abc import Callable

import django

django.setup()
from django.db import connection, transaction
from work.tasks import enqueue  # type: ignore[import-not-found]

pipe = os.path.abspath(f"pipe-{os.getpid()}")
starts: queue.SimpleQueue[float] = queue.SimpleQueue()
os.mkfifo(pipe)
lines = open(os.open(pipe, os.O_RDWR))  # noqa: SIM115 (open until the exit)


def read_starts() -> None:
    for line in lines:
        starts.put(float(line))


threading.Thread(target=read_starts, daemon=True).start()
connection.cursor().execute("CREATE TABLE IF NOT EXISTS orders (number integer)")


def commit(tasks: int) -> float:
    with transaction.atomic():
        connection.cursor().execute("INSERT INTO orders VALUES (1)")
        for _ in range(tasks):
            enqueue(pipe=pipe)
        return time.monotonic()


def latency() -> float:
    times = []
    for _ in range(100):
        began = commit(1)
        times.append(starts.get(timeout=120) - began)
        time.sleep(0.02)  # the workers are idle again
    return statistics.median(times)


def all_started(transactions: int, tasks: int) -> float:
    began = time.monotonic()
    for _ in range(transactions):
        commit(tasks)
    return max(starts.get(timeout=120) for _ in range(transactions * tasks)) - began


rows: dict[str, Callable[[], float]] = {
    "latency": latency,
    "apart": lambda: all_started(3000, 1),
    "together": lambda: all_started(1, 3000),
}
for line in sys.stdin:
    print(rows[line.strip()]() * 1e3, flush=True)
