"""The main rows, compared with the last release or another version. The limit is 10 % more.

    python -m benchmarks.released.commits [RELEASE or COMMIT] [--starts N] [--bursts N] [--only TEXT]

The two versions take turns, and each goes first in half of the rounds. Only one group runs during a start.
For the other rows, both groups run, and each gets a short burst of calls in its turn (`commit_program.py`).
Only these rows decide the exit code. Then `joblib_loops.py`, `map_items.py` and `changed_globals.py` report
their ratios to loky.
"""

from __future__ import annotations

import argparse
import compileall
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import chain
from pathlib import Path
from typing import Final

import yaml

from benchmarks.calls import changed_globals, joblib_loops, map_items
from benchmarks.groups.starts import SETTLE_S, cpu_s, memory_mb
from benchmarks.harness.bench import Check, is_chosen
from benchmarks.released import commit_program

ROOT: Final = Path(__file__).parents[2]
MOST_TIMES: Final = 1.1

Pairs = list[dict[Path, float]]
"""For each round, the figure of each version."""


@contextmanager
def program(version: Path) -> Iterator[subprocess.Popen[str]]:
    """Run the program in a folder of its own, because a client sends its project's source files."""
    variables, pipe = {**os.environ, "PYTHONPATH": str(version)}, subprocess.PIPE
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, shutil.copy(commit_program.__file__, folder), str(time.monotonic())]
        with subprocess.Popen(
            command, stdin=pipe, stdout=pipe, text=True, cwd=folder, env=variables
        ) as started:
            yield started


def next_figure(running: subprocess.Popen[str]) -> float:
    assert running.stdout is not None
    return float(running.stdout.readline())


def in_turns(versions: Sequence[Path], rounds: int) -> Iterator[Sequence[Path]]:
    return (versions[:: -1 if number % 2 else 1] for number in range(rounds))


def measure_starts(versions: Sequence[Path], rounds: int) -> Iterator[tuple[str, Pairs]]:
    times: Pairs = []
    processor_times: Pairs = []
    for order in in_turns(versions, rounds):
        times.append({})
        processor_times.append({})
        for version in order:
            with program(version) as running:
                times[-1][version] = next_figure(running)
                processor_times[-1][version] = cpu_s(running.pid)
    yield "start and first call, s", times
    yield "its processor time, s", processor_times


def measure_calls(versions: Sequence[Path], rounds: int, only: str) -> Iterator[tuple[str, Pairs]]:
    def burst_ms(version: Path, row: str) -> float:
        print(row, file=programs[version].stdin, flush=True)
        return next_figure(programs[version]) * 1e3

    with ExitStack() as stack:
        programs = {version: stack.enter_context(program(version)) for version in versions}
        for version in versions:
            next_figure(programs[version])
            burst_ms(version, commit_program.ROWS[0])
        time.sleep(SETTLE_S)
        yield "memory, MB", [{version: memory_mb(programs[version].pid) for version in versions}]
        for row in [each for each in commit_program.ROWS if is_chosen(each, only)]:
            pairs = [
                {each: burst_ms(each, row) for each in order} for order in in_turns(versions, 1 + rounds)
            ]
            yield f"{row}, ms", pairs[1:]  # the first round loads the functions


def report(what: str, pairs: Pairs, earlier: Path) -> bool:
    """Print a row, and return whether it is within the limit."""
    before, now = (statistics.median(pair[version] for pair in pairs) for version in (earlier, ROOT))
    ratios = [pair[ROOT] / pair[earlier] for pair in pairs]
    check = Check.of_rounds("times", ratios, MOST_TIMES)
    print(f"{what:<32}{before:>8.4g}, now {now:>8.4g}   {check}", flush=True)
    return check.passed


def releases() -> dict[str, str]:
    """Return the commit of each release that `make test-released` knows. The latest is first."""
    listed = yaml.safe_load((ROOT / "tests/released/releases.yaml").read_text())
    return {version: str(each["commit"]) for version, each in listed.items() if "commit" in each}


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.released.commits", description=__doc__)
    commits = releases()
    parser.add_argument("version", nargs="?", default=next(iter(commits)), help="such as 0.8.0, or a commit")
    parser.add_argument("--starts", type=int, default=5, help="rounds for the start; 0 for none")
    parser.add_argument("--bursts", type=int, default=40, help="rounds for the other rows")
    parser.add_argument("--only", default="", help="only the bursts whose name contains this; a|b for either")
    options = parser.parse_args()
    commit = commits.get(options.version, options.version)
    with tempfile.TemporaryDirectory() as folder:
        earlier = Path(folder)
        archive = subprocess.check_output(["git", "archive", commit, "ray_sched"], cwd=ROOT)
        subprocess.run(["tar", "-x"], input=archive, cwd=earlier, check=True)
        versions = earlier, ROOT
        for version in versions:
            compileall.compile_dir(version / "ray_sched", quiet=1)
        rows = chain(
            measure_starts(versions, options.starts), measure_calls(versions, options.bursts, options.only)
        )
        regressions = [what for what, pairs in rows if pairs and not report(what, pairs, earlier)]
    if is_chosen("joblib", options.only):
        joblib_loops.run_as_script()
    if is_chosen("items", options.only):
        map_items.run_as_script()
    if is_chosen("sweep", options.only):
        changed_globals.run_as_script()
    print(f"load average: {os.getloadavg()[1]:.1f}")
    print(f"Regressions against {options.version}: {', '.join(regressions) or 'none'}")
    return 1 if regressions else 0


if __name__ == "__main__":
    sys.exit(main())
