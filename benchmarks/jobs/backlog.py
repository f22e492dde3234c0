"""The memory that a backlog of jobs with large arguments takes, before and after a restart.

    python -m benchmarks.jobs.backlog [--job-kb 5000] [--total-mb 500] [FOLDER]

The group has one executor, and its store is in a temporary folder in FOLDER. The jobs wait for a file. After
the restart, each of them returns the checksum of its argument.

The exit code is 1 if the store's process grows by 100 MB or more, or if a job has a wrong result.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import subprocess
import sys
import tempfile
import time
import zlib
from collections.abc import Iterator
from typing import Final

import psutil

import ray_sched
from ray_sched.client.client import Client

HOST: Final = "127.0.31.3"
ACTORS: Final = ("Kvs", "Ingress")
MAX_GROWTH_MB: Final = 100
WAIT_S: Final = 300.0


@contextlib.contextmanager
def group(folder: str) -> Iterator[Client]:
    command = [sys.executable, "-m", "ray_sched.cli.main"]
    options = ["--executors", "1", "--no-web", "--detach", "--kvs-path", f"{folder}/store.db"]
    subprocess.run([*command, "up", "--host", HOST, *options], check=True, stdout=subprocess.DEVNULL)
    try:
        with ray_sched.connect(HOST) as client:
            yield client
    finally:
        subprocess.run([*command, "down", "--now", "--host", HOST], check=True, stdout=subprocess.DEVNULL)


def peak_mb(actor: str) -> float:
    """Return the most memory that an actor of our group has had."""
    for process in psutil.process_iter(["name"]):
        is_actor = process.info["name"].startswith(f"ray::{actor}")
        if is_actor and any(each.laddr.ip == HOST for each in process.net_connections()):
            with open(f"/proc/{process.pid}/status") as status:
                return next(int(line.split()[1]) for line in status if line.startswith("VmHWM")) * 1024 / 1e6
    raise RuntimeError(f"the group has no actor {actor}")


def report(moment: str, empty_mb: dict[str, float]) -> float:
    """Print how much the actors have grown, and return that of the store."""
    grown = {actor: peak_mb(actor) - empty_mb[actor] for actor in ACTORS}
    print(f"{moment:44}", *(f"{actor} {mb:+5.0f} MB " for actor, mb in grown.items()), flush=True)
    return grown["Kvs"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("folder", nargs="?")
    parser.add_argument("--job-kb", type=int, default=5000)
    parser.add_argument("--total-mb", type=int, default=500)
    options = parser.parse_args()

    def checksum(gate: str, content: bytes) -> int:
        while not os.path.exists(gate):
            time.sleep(0.05)
        return zlib.crc32(content)

    with tempfile.TemporaryDirectory(dir=options.folder) as folder:
        gate, expected = os.path.abspath(f"{folder}/gate"), {}
        with group(folder) as client:
            enqueue = client.function(checksum).options(retries=1).enqueue
            empty_mb, began = {actor: peak_mb(actor) for actor in ACTORS}, time.monotonic()
            for _ in range(options.total_mb * 1000 // options.job_kb):
                content = os.urandom(options.job_kb * 1000)
                expected[enqueue(gate, content).id] = zlib.crc32(content)
            growths = [report(f"{len(expected)} jobs enqueued in {time.monotonic() - began:.1f} s", empty_mb)]
        with group(folder) as client:
            jobs = {client.future(id): crc for id, crc in expected.items()}
            growths.append(report("after a restart", empty_mb))
            began = time.monotonic()
            os.mkdir(gate)
            right = sum(job.result(WAIT_S) == crc for job, crc in jobs.items())
            growths.append(report(f"{right} right results in {time.monotonic() - began:.1f} s", empty_mb))
    sys.exit(max(growths) >= MAX_GROWTH_MB or right != len(expected))


if __name__ == "__main__":
    main()
