"""What a test with `ray_sched_group` costs, and whether many tests leak.

    python -m benchmarks.groups.local_groups [--rounds 3] [--tests 200]

The time until a first result is that of a new program, in turns with `start()`. Then pytest runs tests that
each enqueue a job and run it. Their CPU time includes pytest's own, and the start and the stop of the group.
"""

from __future__ import annotations

import argparse
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from benchmarks.groups.starts import environment

MOST_TIMES_START: Final = 1 / 3
MOST_CPU_S: Final = 0.3
FIRST_RESULT: Final = """
import time
began = time.monotonic()
import {module}
with {module}.{start} as started:
    getattr(started, "client", started).submit(lambda: 1).result()
    print(time.monotonic() - began)
"""
TESTS: Final = """
import time, psutil, pytest, ray_sched

@ray_sched.function
def double(x):
    return 2 * x

@pytest.mark.parametrize("number", range({count}))
def test_job(ray_sched_group, number):
    job = double.enqueue(number)
    ray_sched_group.run_jobs()
    assert job.result() == 2 * number

def test_figures():
    time.sleep(1)  # some threads end at their next heartbeat
    own = psutil.Process()
    print("figures", time.process_time(), own.num_threads(), own.num_fds(), own.memory_info().rss / 1e6)
"""


def output_of(code: str, *options: str) -> str:
    with tempfile.TemporaryDirectory() as folder, environment() as variables:
        Path(folder, "test_it.py").write_text(code)
        command = [sys.executable, *options, "test_it.py"]
        return subprocess.check_output(command, cwd=folder, env=variables, text=True)


def figures_after(count: int) -> list[float]:
    """Return the CPU time, the threads, the descriptors and the MB of pytest after so many tests."""
    options = "-m", "pytest", "-qs", "--disable-plugin-autoload", "-p", "ray_sched"
    output = output_of(TESTS.format(count=count), *options)
    return [*map(float, output.partition("figures")[2].split()[:4])]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--tests", type=int, default=200)
    options = parser.parse_args()
    programs = [
        FIRST_RESULT.format(module="ray_sched.testing", start="local_group()"),
        FIRST_RESULT.format(module="ray_sched", start="start(executors=1)"),
    ]
    rounds = [[float(output_of(code)) for code in programs] for _ in range(options.rounds)]
    local_s, start_s = map(statistics.median, zip(*rounds, strict=True))
    print(f"first result: {local_s:.2f} s, with start() {start_s:.2f} s, ratio {local_s / start_s:.2f}")
    pairs = zip(figures_after(1), figures_after(1 + options.tests), strict=True)
    cpu_s, threads, descriptors, mb = (after - before for before, after in pairs)
    print(f"each further test: {cpu_s / options.tests:.3f} s of CPU time")
    print(f"{options.tests} tests add {threads:.0f} threads, {descriptors:.0f} descriptors and {mb:.0f} MB")
    is_slow = local_s / start_s > MOST_TIMES_START or cpu_s / options.tests > MOST_CPU_S
    return int(is_slow or threads > 0 or descriptors > 0)


if __name__ == "__main__":
    sys.exit(main())
