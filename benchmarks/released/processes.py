"""What a process for each program costs, next to the last release.

    python -m benchmarks.released.processes [RELEASE or COMMIT] [--rounds N]

Each version starts a group, and further programs connect to it. The versions take turns.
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
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Final

from benchmarks.groups.starts import SETTLE_S, memory_mb
from benchmarks.released.commits import ROOT, in_turns, next_figure, releases, report

SHARES_S: Final = 10.0
GROUP: Final = """
import sys, ray_sched
with ray_sched.start(executors=int(sys.argv[1])) as client:
    print(client.group.host, flush=True)
    sys.stdin.read()
"""
CONNECT: Final = "import statistics, sys, time, ray_sched\nclient = ray_sched.connect(sys.argv[1])\n"
PROGRAMS: Final = {
    "first result of a new program, ms": """
began = time.monotonic()
client.submit(abs, -1).result()
print(1e3 * (time.monotonic() - began))
""",
    "next calls after a time limit, ms": """
both = lambda: [future.result() for future in [client.submit(time.sleep, 0.05) for _ in range(2)]]
both()
limited = client.function(time.sleep, time_limit_s=0.2)
[future.exception() for future in [limited(60), limited(60)]]
began = time.monotonic()
client.submit(abs, -1).result()
print(1e3 * (time.monotonic() - began))
both(), time.sleep(3)
""",
}
BURSTS: Final = 50
"""For each round. The speed of a shared machine changes within a second, so the versions take short turns."""
DAG_CALLS: Final = """
from ray_sched.cloudburst import CloudburstConnection
old = CloudburstConnection(sys.argv[1], "127.0.0.1", local=True)
old.register(lambda _, x: x + 1, "increment"), old.register(lambda _, x: x * x, "square")
old.register_dag("both", ["increment", "square"], [("increment", "square")])
def call():
    began = time.monotonic()
    assert old.call_dag("both", {"increment": [2]}, direct_response=True) == 9
    return 1e3 * (time.monotonic() - began)
for _ in sys.stdin:
    print(statistics.median([call() for _ in range(20)]), flush=True)
old.delete_dag("both")
"""
BACKLOG: Final = """
run_s, begins_at, ends_at = map(float, sys.argv[2:])
def work():
    began = time.time()
    time.sleep(run_s)
    return began, time.time()
pending, used_s = [client.submit(work) for _ in range(50)], 0.0
while time.time() < ends_at:
    began, ended = pending.pop(0).result()
    used_s += max(0.0, min(ended, ends_at) - max(began, begins_at))
    pending.append(client.submit(work))
print(used_s, flush=True)
[future.cancel() for future in pending]
"""


@contextmanager
def script(version: Path, text: str, *arguments: object) -> Iterator[subprocess.Popen[str]]:
    """Run a script in a folder of its own, because a client sends its project's source files."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "main.py").write_text(text)
        with subprocess.Popen(
            [sys.executable, "main.py", *map(str, arguments)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            cwd=folder,
            env={**os.environ, "PYTHONPATH": str(version)},
        ) as started:
            yield started


@contextmanager
def group(version: Path, executors: int) -> Iterator[tuple[str, int]]:
    """Start a group. Yield its host, and the id of the process below which it runs."""
    with script(version, GROUP, executors) as started:
        assert started.stdout is not None
        yield started.stdout.readline().strip(), started.pid


def figure(version: Path, text: str, hosts: Mapping[Path, str]) -> float:
    with script(version, CONNECT + text, hosts[version]) as running:
        return next_figure(running)


def idle_memory_mb(version: Path, executors: int) -> float:
    with group(version, executors) as (_, pid):
        time.sleep(SETTLE_S + executors)
        return memory_mb(pid)


def shares(version: Path, host: str) -> str:
    """Return the parts of the executors' time for three programs with calls of 2, 20 and 200 ms."""
    begins_at = time.time() + 5
    with ExitStack() as stack:
        programs = [
            stack.enter_context(
                script(version, CONNECT + BACKLOG, host, run_s, begins_at, begins_at + SHARES_S)
            )
            for run_s in (0.002, 0.02, 0.2)
        ]
        used_s = [*map(next_figure, programs)]
    parts = ", ".join(f"{each / sum(used_s):.1%}" for each in used_s)
    return f"{parts}, of {sum(used_s) / (2 * SHARES_S):.0%} busy"


def compare(what: str, versions: Sequence[Path], rounds: int, measure: Callable[[Path], float]) -> None:
    pairs = [{version: measure(version) for version in order} for order in in_turns(versions, rounds)]
    before, now = (statistics.median(pair[version] for pair in pairs) for version in versions)
    print(f"{what:<40}{before:>8.4g}, now {now:>8.4g}   {now / before:.2f} times", flush=True)


def compare_dag_calls(hosts: Mapping[Path, str], rounds: int) -> None:
    """Compare the DAG calls of a Cloudburst client. Each round has new programs, which call in turns."""

    def burst_ms(program: subprocess.Popen[str]) -> float:
        print(file=program.stdin, flush=True)
        return next_figure(program)

    versions, pairs = [*hosts], []
    for _ in range(rounds):
        with ExitStack() as stack:
            programs = {
                each: stack.enter_context(script(each, CONNECT + DAG_CALLS, hosts[each])) for each in versions
            }
            for order in in_turns(versions, BURSTS):
                pairs.append({each: burst_ms(programs[each]) for each in order})
    report("Cloudburst's DAG call, ms", pairs, versions[0])


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.released.processes", description=__doc__)
    commits = releases()
    parser.add_argument("version", nargs="?", default=next(iter(commits)), help="such as 0.8.0, or a commit")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    commit = commits.get(options.version, options.version)
    with tempfile.TemporaryDirectory() as folder:
        archive = subprocess.check_output(["git", "archive", commit, "ray_sched"], cwd=ROOT)
        subprocess.run(["tar", "-x"], input=archive, cwd=folder, check=True)
        versions = Path(folder), ROOT
        for version in versions:
            compileall.compile_dir(version / "ray_sched", quiet=1)
        with ExitStack() as stack:
            hosts = {version: stack.enter_context(group(version, 2))[0] for version in versions}
            time.sleep(SETTLE_S)
            for what, text in PROGRAMS.items():
                compare(what, versions, options.rounds, partial(figure, text=text, hosts=hosts))
            compare_dag_calls(hosts, options.rounds)
            for name, version in zip((options.version, "now"), versions, strict=True):
                print(f"shares of three programs, {name}: {shares(version, hosts[version])}", flush=True)
        for count in 3, 16:
            compare(
                f"idle memory with {count} executors, MB",
                versions,
                1,
                partial(idle_memory_mb, executors=count),
            )


if __name__ == "__main__":
    main()
