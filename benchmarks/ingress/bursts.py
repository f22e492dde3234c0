"""Whether a call costs the Ingress more, or stalls its loop, because there are many.

    python -m benchmarks.ingress.bursts [--only keys]

For each row, a group with `kvs.path` gets 1, 10 and 100 times the usual number of calls. All times are
processor times, so a busy machine changes them little. Ends with exit code 1 if the time for each call grows
to more than 1.5 times, or if a turn of the loop takes more than 100 ms.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final, NamedTuple

import psutil

import ray_sched
from benchmarks.harness.scheduler import START_S, NoReplyError, Scheduler
from ray_sched.client.client import Client
from ray_sched.client.future import Future

IP: Final = "127.0.6.15"
LEVELS: Final = (1, 10, 100)
LEAST_CALLS: Final = 10
"""In units of the usual number. A smaller burst is repeated."""
MOST_TIMES: Final = 1.5
LONGEST_TURN_S: Final = 0.1
THREADS: Final = 16


class Group:
    def __init__(self, scheduler: Scheduler) -> None:
        self.scheduler = scheduler
        self.process = psutil.Process(self.ingress()["pid"])

    def ingress(self) -> dict[str, Any]:
        """Return the status of the Ingress, once it takes calls."""
        deadline = time.monotonic() + START_S
        while time.monotonic() < deadline:
            with contextlib.suppress(NoReplyError):
                status: dict[str, Any] = self.scheduler.status()["actors"].get("ingress", {})
                if status.get("takes_calls"):
                    return status
        raise NoReplyError(f"the Ingress takes no calls; {self.scheduler.log()}")

    def restart_ingress(self) -> dict[str, Any]:
        self.process.kill()
        status = self.ingress()
        self.process = psutil.Process(status["pid"])
        return status

    @contextlib.contextmanager
    def counting(self, times_s: list[float]) -> Iterator[None]:
        """Add the processor time that the Ingress uses in a block, with all its threads."""
        before_s = sum(self.process.cpu_times()[:2])
        yield
        times_s.append(sum(self.process.cpu_times()[:2]) - before_s)


@contextlib.contextmanager
def blocking_job(client: Client) -> Iterator[Future[None]]:
    """Keep the only executor busy until the end of the block."""

    def hold(path: str) -> None:
        while os.path.exists(path):
            time.sleep(0.05)

    with tempfile.NamedTemporaryFile() as file:
        job = client.function(hold).enqueue(file.name)
        while not job.running():
            time.sleep(0.01)
        yield job
    job.result()


def until_accepted(client: Client, calls: list[Future[Any]]) -> None:
    calls[-1].running()  # the reply follows those to the calls


def keys(group: Group, client: Client, number: int, times_s: list[float]) -> None:
    function, prefix = client.function(abs), uuid.uuid4().hex
    with group.counting(times_s):
        for call in [function.options(key=f"{prefix} {each}")(each) for each in range(number)]:
            call.result()


def priorities(group: Group, client: Client, number: int, times_s: list[float]) -> None:
    function = client.function(abs)
    with group.counting(times_s):
        with blocking_job(client):
            calls = [function.options(priority=each)(each) for each in range(number)]
            until_accepted(client, calls)
        for call in calls:
            call.result()


def dependent_jobs(group: Group, client: Client, number: int, times_s: list[float]) -> None:
    function = client.function(repr)
    with group.counting(times_s):
        with blocking_job(client) as first, ThreadPoolExecutor(THREADS) as threads:
            jobs = [*threads.map(lambda _: function.enqueue(first), range(number))]
        jobs[-1].result()


@contextlib.contextmanager
def backlog(number: int) -> Iterator[None]:
    """Let another program make calls, and cancel them all at the end of the block."""
    with contextlib.closing(ray_sched.connect(IP)) as program:
        function = program.function(abs)
        calls = [function(each) for each in range(number)]
        until_accepted(program, calls)
        yield
        assert program.cancel(program.calls.program)
        assert calls[0].exception() is not None


def waiting_calls(group: Group, client: Client, number: int, times_s: list[float]) -> None:
    with blocking_job(client), group.counting(times_s), backlog(number):
        if number >= LEAST_CALLS * ROWS["waiting calls"].usual:  # these commands take seconds to start
            assert group.ingress()["waiting_calls"] == number
            command = [str(Path(sys.executable).parent / "ray-sched"), "why", "no such call", "--host", IP]
            subprocess.run(command, check=False, capture_output=True, timeout=START_S)


def restart(group: Group, client: Client, number: int, times_s: list[float]) -> None:
    """The time is only that of the loop: the start of the process takes much longer."""
    with blocking_job(client), backlog(number):
        status = group.restart_ingress()
        assert status["waiting_calls"] == number
        times_s.append(status["loop_cpu_s"])


class Row(NamedTuple):
    usual: int
    burst: Callable[[Group, Client, int, list[float]], None]
    least: int = LEAST_CALLS


ROWS: Final = {
    "keys": Row(500, keys),
    "priorities": Row(500, priorities),
    "waiting calls": Row(2000, waiting_calls),
    "dependent jobs": Row(200, dependent_jobs),
    "a restart": Row(2000, restart, least=1),
}


def measure(name: str, row: Row) -> bool:
    """Print a row, and return whether it passes."""
    each_us = []
    with (
        tempfile.TemporaryDirectory() as folder,
        Scheduler(IP, 1, "--kvs-path", f"{folder}/store.db") as scheduler,
    ):
        group = Group(scheduler)
        with contextlib.closing(ray_sched.connect(IP)) as client:
            client.submit(abs, 0).result()
            for level in LEVELS:
                times_s: list[float] = []
                for _ in range(max(1, row.least // level)):
                    row.burst(group, client, level * row.usual, times_s)
                each_us.append(sum(times_s) / len(times_s) / (level * row.usual) * 1e6)
        longest_s = group.ingress()["longest_turn_s"]
    times = max(larger / smaller for at, smaller in enumerate(each_us) for larger in each_us[at:])
    passed: bool = times <= MOST_TIMES and longest_s <= LONGEST_TURN_S
    numbers = "  ".join(
        f"{level * row.usual:>7,}: {us:4.0f} us" for level, us in zip(LEVELS, each_us, strict=True)
    )
    verdict = "passes" if passed else "FAILS"
    print(
        f"{name:15} {numbers}   {times:4.2f} times   longest turn {longest_s * 1e3:3.0f} ms   {verdict}",
        flush=True,
    )
    return passed


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.ingress.bursts", description=__doc__)
    parser.add_argument("--only", default="", help="the rows whose name contains this")
    only = parser.parse_args().only
    return 0 if all([measure(name, row) for name, row in ROWS.items() if only in name]) else 1


if __name__ == "__main__":
    sys.exit(main())
