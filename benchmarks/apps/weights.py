"""What unchanged weights add to a further `ray-sched deploy`, and the memory that they take.

    python -m benchmarks.apps.weights [--mb 300] [--rounds 3] [FOLDER]

Two projects are equal but for a file of weights. They are deployed in turns, and the first round does not
count. They and the store are in a temporary folder in FOLDER. At the end, the weights are removed from the
project, and an executor gets them from the store.

The exit code is 1 if the weights add more than 2 s, or if a process grows by a third of their size.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Final

from benchmarks.jobs.backlog import HOST, group, peak_mb

ACTORS: Final = ("Kvs", "Scheduler", "Ingress")
MAX_ADDED_S: Final = 2.0
SOURCE: Final = """
import os, re, ray_sched

@ray_sched.function
def state():
    peak_kb = re.search(r"VmHWM:\\s*(\\d+)", open("/proc/self/status").read())[1]
    return int(peak_kb) * 1024 / 1e6, os.path.getsize("weights")
"""


def deploy(folder: Path) -> tuple[float, float]:
    """Return the seconds that a deployment takes, and the peak memory of its command in MB."""
    command = [sys.executable, "-m", "ray_sched.cli.main", "deploy", folder.name, "--host", HOST]
    began = time.perf_counter()
    with subprocess.Popen(
        command, cwd=folder, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    ) as process:
        _, status, usage = os.wait4(process.pid, 0)
    if status:
        sys.exit(f"{' '.join(command)} has failed")
    return time.perf_counter() - began, usage.ru_maxrss * 1024 / 1e6


def make_project(folder: Path, mb: int) -> Path:
    folder.mkdir()
    (folder / f"{folder.name}.py").write_text(SOURCE)
    with open(folder / "weights", "wb") as file:
        file.writelines(os.urandom(10**6) for _ in range(mb))
    return folder


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("folder", nargs="?")
    parser.add_argument("--mb", type=int, default=300)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=options.folder) as folder:
        light, heavy = make_project(Path(folder, "light"), 0), make_project(Path(folder, "heavy"), options.mb)
        with group(folder) as client:
            before = {actor: peak_mb(actor) for actor in ACTORS}
            first, *rounds = [(deploy(light), deploy(heavy)) for _ in range(options.rounds + 1)]
            grown = {actor: peak_mb(actor) - before[actor] for actor in ACTORS}
            grown["deploy"] = first[1][1] - first[0][1]
        (heavy / "weights").unlink()
        heavy.rename(heavy.with_name("moved"))
        with group(folder) as client:
            (small, _), (large, size) = (
                client.function(f"{app}.state")().result() for app in ("light", "heavy")
            )
            assert size == options.mb * 10**6
            grown["Executor"] = large - small
    added_s = statistics.median(with_weights[0] - without[0] for without, with_weights in rounds)
    print(f"first deploy    {first[0][0]:5.2f} s without weights, {first[1][0]:5.2f} s with them")
    without_s, with_s = (statistics.median(each[side][0] for each in rounds) for side in (0, 1))
    print(f"further deploy  {without_s:5.2f} s without weights, {with_s:5.2f} s with them: {added_s:+.2f} s")
    print("peak memory    ", *(f"{name} {mb:+.0f} MB " for name, mb in grown.items()))
    sys.exit(added_s > MAX_ADDED_S or max(grown.values()) > options.mb / 3)


if __name__ == "__main__":
    main()
