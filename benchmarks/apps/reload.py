"""From saving a task's file to the first task with the new code, next to `db_worker --reload`, in turns.

    pip install django-tasks-db
    python -m benchmarks.apps.reload [--rounds N]

Each side has a Django project of its own, with SQLite and default options. A program saves the file, and then
enqueues a task every 50 ms until one has run the new code. The saves come at random times, because the
rival's reloader polls once a second. The first round does not count.

The exit code is 1 if `deploy --watch` takes more than 1.5 times the rival's time.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import ray_sched

LIMIT: Final = 1.5
SETTLE_S: Final = 2.0
"""The least time between two saves, in which the earlier processes exit."""
SETTINGS: Final = """
SECRET_KEY, INSTALLED_APPS = "key", ["django_tasks", "work", {app!r}]
SQLITE = dict(ENGINE="django.db.backends.sqlite3", NAME="db", OPTIONS=dict(transaction_mode="IMMEDIATE"))
DATABASES, TASKS = dict(default=SQLITE), dict(default=dict(BACKEND={backend!r}))
"""
TASKS: Final = """
from pathlib import Path
from django_tasks import task

@task
def report():
    Path("ran-{version}").touch()
"""
PROGRAM: Final = """
import os, sys, time, django
django.setup()
from work.tasks import report

for line in sys.stdin:
    next_at = 0
    while not os.path.exists(f"ran-{line.strip()}"):
        if time.monotonic() >= next_at:
            next_at = time.monotonic() + 0.05
            report.enqueue()
        time.sleep(0.005)
    print(flush=True)
"""


@contextlib.contextmanager
def _running(folder: Path, *arguments: str, output: int | None = None) -> Iterator[subprocess.Popen[str]]:
    env, command = {**os.environ, "DJANGO_SETTINGS_MODULE": "settings"}, [sys.executable, *arguments]
    with subprocess.Popen(
        command, cwd=folder, env=env, stdin=subprocess.PIPE, stdout=output or subprocess.DEVNULL,
        stderr=subprocess.DEVNULL, text=True, start_new_session=True,
    ) as process:  # fmt: skip
        try:
            yield process
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


class Side:
    """A project, its worker, and the program that enqueues."""

    def __init__(self, stack: contextlib.ExitStack, app: str, backend: str, *worker: str) -> None:
        self._folder = folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (folder / "work").mkdir()
        files = {"settings.py": SETTINGS.format(app=app, backend=backend), "main.py": PROGRAM}
        files |= {
            "work/__init__.py": "",
            "work/tasks.py": TASKS.format(version=0),
            ".gitignore": "db*\nran-*",
        }
        for name, text in files.items():
            (folder / name).write_text(text)
        with _running(folder, "-m", "django", "migrate") as migration:
            assert migration.wait() == 0
        stack.enter_context(_running(folder, *worker))
        self._program = stack.enter_context(_running(folder, "main.py", output=subprocess.PIPE))
        self._wait_for(0)

    def _wait_for(self, version: int) -> None:
        assert self._program.stdin is not None and self._program.stdout is not None
        print(version, file=self._program.stdin, flush=True)
        assert self._program.stdout.readline(), "the program has failed"

    def seconds_to_new_code(self, version: int) -> float:
        time.sleep(SETTLE_S + random.random())
        began = time.perf_counter()
        (self._folder / "work/tasks.py").write_text(TASKS.format(version=version))
        self._wait_for(version)
        return time.perf_counter() - began


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--rounds", type=int, default=7)
    versions = range(1, parser.parse_args().rounds + 2)
    with contextlib.ExitStack() as stack:
        store = Path(stack.enter_context(tempfile.TemporaryDirectory()), "jobs.db")
        client = stack.enter_context(ray_sched.start({"kvs.path": str(store)}, executors=1))
        os.environ["RAY_SCHED_HOST"] = client._host
        watch = "-m", "ray_sched.cli.main", "deploy", "--django", "settings", "--watch"
        ours = Side(stack, "ray_sched.django", "ray_sched.django.Backend", *watch)
        reload = "-m", "django", "db_worker", "--reload"
        rival = Side(stack, "django_tasks_db", "django_tasks_db.DatabaseBackend", *reload)
        rounds = [[side.seconds_to_new_code(version) for side in (ours, rival)] for version in versions][1:]
    medians = []
    for name, seconds in zip(
        ("deploy --watch", "db_worker --reload"), zip(*rounds, strict=True), strict=True
    ):
        medians.append(statistics.median(seconds))
        print(f"{name:<20}{medians[-1]:6.2f} s   ({min(seconds):.2f} to {max(seconds):.2f})")
    ratio = medians[0] / medians[1]
    print(f"{ratio:.2f} of the rival's time; limit {LIMIT}")
    return int(ratio > LIMIT)


if __name__ == "__main__":
    sys.exit(main())
