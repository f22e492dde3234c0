"""Several programs with async calls on two executors, compared with an earlier commit.

    python -m benchmarks.calls.programs COMMIT [--rounds N] [--seconds S]

Each process keeps 4 calls of 20 ms in flight. The cases are one process, eight workers of one project, and
ten different programs. These first run for 5 times as long, while their processes start. The memory is the
proportional set size of the group's processes at the end of a case.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

import psutil

from benchmarks.released.commits import ROOT, in_turns

CASES: Final = {"one program": [0], "eight workers of one project": [1] * 8, "ten programs": [*range(2, 12)]}
"""The project of each process."""
GROUP: Final = """
import sys, ray_sched
client = ray_sched.start(executors=2)
client.group.url
print(client.group.host, flush=True)
sys.stdin.read()
"""
TASKS: Final = """
import asyncio

async def fetch(number):
    await asyncio.sleep(0.02)
    return number
"""
WORKER: Final = Path(__file__).with_name("programs_worker.py")


class Figures(NamedTuple):
    calls_per_s: float
    p50_ms: float
    p99_ms: float
    longest_ms: float
    memory_mb: float
    executors: int


@contextmanager
def python(version: Path, folder: Path, *arguments: str) -> Iterator[subprocess.Popen[str]]:
    variables, pipe = {**os.environ, "PYTHONPATH": str(version)}, subprocess.PIPE
    command = [sys.executable, *arguments]
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, cwd=folder, env=variables) as started:
        yield started


def line_of(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return str(process.stdout.readline().strip())


def project(folder: Path, number: int) -> Path:
    own = folder / f"project {number}"
    own.mkdir(exist_ok=True)
    (own / "tasks.py").write_text(TASKS)
    (own / "worker.py").write_text(WORKER.read_text())
    return own


def measure(version: Path, folder: Path, seconds: float) -> dict[str, Figures]:
    figures = {}
    with python(version, folder, "-c", GROUP) as group:
        host = line_of(group)
        for case, projects in CASES.items():
            with ExitStack() as stack:
                started = [
                    python(version, project(folder, each), "worker.py", host, f"--port={8000 + place}")
                    for place, each in enumerate(projects)
                ]
                workers = [*map(stack.enter_context, started)]
                [*map(line_of, workers)]
                if len({*projects}) > 1:
                    figures[f"{case}, at first"] = load(group, workers, 5 * seconds)
                figures[case] = load(group, workers, seconds)
    return figures


def load(group: subprocess.Popen[str], workers: list[subprocess.Popen[str]], seconds: float) -> Figures:
    for worker in workers:
        print(seconds, file=worker.stdin, flush=True)
    times_ms = sorted(1000 * each for worker in workers for each in json.loads(line_of(worker)))
    p50, p99 = times_ms[len(times_ms) // 2], times_ms[len(times_ms) * 99 // 100]
    return Figures(len(times_ms) / seconds, p50, p99, times_ms[-1], *size_of(group.pid))


def size_of(pid: int) -> tuple[float, int]:
    """Return the memory of a group in MB, and its number of executor processes."""
    memory, executors = 0, 0
    for process in psutil.Process(pid).children(recursive=True):
        with suppress(psutil.Error):
            memory += process.memory_full_info().pss
            executors += "ExecutorActor" in " ".join(process.cmdline()[:1])
    return memory / 1e6, executors


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commit")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=3.0, help="for each case")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        (earlier := folder / "earlier").mkdir()
        archive = subprocess.check_output(["git", "archive", options.commit, "ray_sched"], cwd=ROOT)
        subprocess.run(["tar", "-x"], input=archive, cwd=earlier, check=True)
        rounds = [
            {version: measure(version, folder, options.seconds) for version in order}
            for order in in_turns((earlier, ROOT), options.rounds)
        ]
    for case in rounds[0][ROOT]:
        for name, version in (options.commit, earlier), ("now", ROOT):
            columns = zip(*[each[version][case] for each in rounds], strict=True)
            medians = zip(Figures._fields, map(statistics.median, columns), strict=True)
            print(f"{case}, {name}:", ", ".join(f"{field} {median:.4g}" for field, median in medians))
    print(f"load average: {os.getloadavg()[1]:.1f}")


if __name__ == "__main__":
    main()
