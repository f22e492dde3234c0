"""The time of `start()` and of a call, compared with an earlier commit. The limit is 5 % more.

    python -m benchmarks.commits COMMIT [--starts N]

The two versions take turns, and each goes first in half of the rounds. Only one group runs during a start.
For the calls, both groups run, and each gets a short burst of calls in its turn.
"""

from __future__ import annotations

import argparse
import compileall
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from benchmarks.starts import SETTLE_S, cpu_s

ROOT: Final = Path(__file__).parents[1]
MOST_TIMES: Final = 1.05
BURSTS: Final = 200
PROGRAM: Final = """
import statistics, sys, time
began = time.monotonic()
import ray_sched
client = ray_sched.start(executors=3)
one = client.function(lambda: 1)
one().result()
print(time.monotonic() - began, flush=True)

def call_s():
    began = time.perf_counter()
    one().result()
    return time.perf_counter() - began

for _ in sys.stdin:
    client.group.url
    print(statistics.median(call_s() for _ in range(100)), flush=True)
"""

Pairs = list[dict[Path, float]]
"""For each round, the figure of each version."""


@contextmanager
def program(version: Path) -> Iterator[subprocess.Popen[str]]:
    variables = {**os.environ, "PYTHONPATH": str(version)}
    command, pipe = [sys.executable, "-c", PROGRAM], subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, cwd=version, env=variables) as started:
        yield started


def next_figure(running: subprocess.Popen[str]) -> float:
    assert running.stdout is not None
    return float(running.stdout.readline())


def in_turns(versions: Sequence[Path], rounds: int) -> Iterator[Sequence[Path]]:
    return (versions[:: -1 if number % 2 else 1] for number in range(rounds))


def measure_starts(versions: Sequence[Path], rounds: int) -> tuple[Pairs, Pairs]:
    """Return the seconds until the first result, and the processor time until then."""
    times: Pairs = []
    processor_times: Pairs = []
    for order in in_turns(versions, rounds):
        times.append({})
        processor_times.append({})
        for version in order:
            with program(version) as running:
                times[-1][version] = next_figure(running)
                processor_times[-1][version] = cpu_s(running.pid)
    return times, processor_times


def measure_calls(versions: Sequence[Path]) -> Pairs:
    def burst(running: subprocess.Popen[str]) -> float:
        print(file=running.stdin, flush=True)
        return next_figure(running)

    with ExitStack() as stack:
        programs = {version: stack.enter_context(program(version)) for version in versions}
        for running in programs.values():
            next_figure(running)
            burst(running)
        time.sleep(SETTLE_S)
        return [{each: burst(programs[each]) for each in order} for order in in_turns(versions, BURSTS)]


def report(what: str, pairs: Pairs, earlier: Path) -> bool:
    """Print a row, and return whether it is within the limit."""
    before, now = (statistics.median(pair[version] for pair in pairs) for version in (earlier, ROOT))
    low, median, high = statistics.quantiles([pair[ROOT] / pair[earlier] for pair in pairs], n=4)
    print(f"{what}: {before:.4g} s, now {now:.4g} s; {median:.3f} times (quartiles {low:.2f} and {high:.2f})")
    return median <= MOST_TIMES


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commit")
    parser.add_argument("--starts", type=int, default=10, help="rounds for the start; at least 2")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        earlier = Path(folder)
        archive = subprocess.check_output(["git", "archive", options.commit, "ray_sched"], cwd=ROOT)
        subprocess.run(["tar", "-x"], input=archive, cwd=earlier, check=True)
        versions = earlier, ROOT
        for version in versions:
            compileall.compile_dir(version / "ray_sched", quiet=1)
        times, processor_times = measure_starts(versions, options.starts)
        rows = {"start": times, "start, processor time": processor_times, "call": measure_calls(versions)}
        within = [report(what, pairs, earlier) for what, pairs in rows.items()]
    print(f"load average: {os.getloadavg()[1]:.1f}")
    return 0 if all(within) else 1


if __name__ == "__main__":
    sys.exit(main())
