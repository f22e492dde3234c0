"""Every confirmed job runs, and none without `retries` twice, however often everything is killed.

The group starts again in three ways, in turn: as a new pod, with another address and only the store's file;
without its runtime folder, as after a loss of power; and with all its files. With `SECONDS` set, as by
`make faults`, there are 20 kills and 10,000 jobs.
"""

from __future__ import annotations

import contextlib
import logging
import os
import random
import shutil
import signal
import threading
from collections import Counter
from pathlib import Path

import psutil
import pytest

import ray_sched
from tests.addresses import new_address
from tests.commands import Up
from tests.faults.processes import kill
from tests.faults.workload import SEED
from tests.guarantees.calls import SLOW_S, lines
from tests.waiting import eventually

KILLS, JOBS = (20, 10_000) if os.environ.get("SECONDS") else (1, 400)
SENDERS = 4

pytestmark = [
    pytest.mark.slow,
    pytest.mark.cluster,
    pytest.mark.usefixtures("without_extras"),
    pytest.mark.timeout(600 + 120 * KILLS),
]


class Shop:
    """Makes jobs from several threads. Those with odd numbers have `retries`."""

    def __init__(self, path: Path) -> None:
        self.path = str(path)
        self.confirmed: dict[str, int] = {}
        self._numbers = iter(range(10 * JOBS))

    def enqueue(self, client: ray_sched.Client, total: int, stop: threading.Event) -> None:
        def work(path: str, number: int) -> None:
            with open(path, "a") as file:
                print(number, file=file)

        with contextlib.suppress(ray_sched.RaySchedError):
            function = client.function(work)
            while len(self.confirmed) < total and not stop.is_set():
                number = next(self._numbers)
                options = {"retries": number % 2 * KILLS, "delay_s": number % 3 * 0.1}
                self.confirmed[function.options(**options).enqueue(self.path, number).id] = number


@pytest.mark.nightly
def test_confirmed_jobs_run_whenever_everything_is_killed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAY_SCHED_STATE_DIR", str(tmp_path / "state"))
    monkeypatch.setenv("RAY_SCHED_EXECUTOR_RUNTIME_DIR", str(tmp_path / "runtime"))
    shop, rng = Shop(tmp_path / "runs"), random.Random(SEED)
    host = new_address()
    for kills in range(KILLS + 1):
        if kills % 3 == 1:
            host = new_address()
        up = Up("--host", host, "--executors", "2", "--no-web", "--kvs-path", str(tmp_path / "kvs.db"))
        up.wait_for("Stop it with Ctrl-C")
        command, stop = psutil.Process(up.process.pid), threading.Event()
        processes = [*command.children(recursive=True), command]
        with ray_sched.connect(host, timeout_s=20.0) as client:
            senders = [
                threading.Thread(target=shop.enqueue, args=(client, JOBS, stop)) for _ in range(SENDERS)
            ]
            for sender in senders:
                sender.start()
            if kills == KILLS:
                try:
                    eventually(lambda: len(shop.confirmed) >= JOBS, "all are confirmed", SLOW_S)
                    for sender in senders:
                        sender.join()
                    check(client, shop)
                finally:
                    stop.set()
                    up.signal(signal.SIGINT)
                    up.wait()
            else:
                total = (kills + rng.uniform(0.5, 1.0)) * JOBS / (KILLS + 1)
                try:
                    eventually(lambda total=total: len(shop.confirmed) >= total, "jobs are confirmed", SLOW_S)  # type: ignore[misc]
                finally:
                    kill(processes)
                    stop.set()
        for sender in senders:
            sender.join()
        up.wait()
        if kills % 3 < 2:
            shutil.rmtree(tmp_path / "runtime")


def check(client: ray_sched.Client, shop: Shop) -> None:
    eventually(lambda: {job.state for job in client.jobs()} <= {"done", "failed"}, "all jobs end", SLOW_S)
    jobs, runs = {job.id: job for job in client.jobs()}, Counter(map(int, lines(Path(shop.path))))
    assert not [number for number, count in runs.items() if count > 1 and not number % 2]
    for id, number in shop.confirmed.items():
        job = jobs[id]
        if job.state == "done":
            assert 1 <= runs[number] <= job.attempts, job
        else:  # its only attempt had begun, perhaps without reaching the function's first line
            assert not number % 2 and job.attempts == 1, job
            assert " exited while " in str(job.error) or " stopped while " in str(job.error), job
    failed = [number for id, number in shop.confirmed.items() if jobs[id].state == "failed"]
    logging.getLogger(__name__).info(
        "confirmed=%d repeated=%d interrupted=%d of which never ran=%d", len(shop.confirmed),
        sum(count > 1 for count in runs.values()), len(failed), sum(not runs[number] for number in failed),
    )  # fmt: skip
