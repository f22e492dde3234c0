"""Django's tasks in transactions, next to procrastinate on the same PostgreSQL, in turns.

    pip install 'procrastinate[django]'    # and PostgreSQL, from Debian or conda-forge
    python -m benchmarks.jobs.transactions [--rounds N] [--only ROW...] [--skip-no-outbox]

Both have three worker processes, and PostgreSQL syncs each commit. A task makes no query. It only tells the
program when it has started. Our backend is measured with its outbox and without it. Only the outbox gives the
guarantee of procrastinate, so the limit applies to it.

PostgreSQL gets the statistics of a backlog for procrastinate's table. Without them, its query for the next
job sorts all waiting jobs, and 3,000 tasks take minutes.

The exit code is 1 if a limit is missed.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import ray_sched
from tests.postgres import running_postgres

WORKERS: Final = 3
LIMITS: Final = {"latency": 0.5, "together": 0.5, "apart": 1.0}
SIDES: Final = "outbox", "no outbox", "procrastinate"
ROWS: Final = {
    "latency": "from the commit to the start, ms",
    "together": "3,000 tasks in one transaction, ms",
    "apart": "3,000 tasks in 3,000 transactions, ms",
}

SETTINGS: Final = """
import os
SIDE, SECRET_KEY, DATABASES = os.environ["SIDE"], "key", {"default": DATABASE}
INSTALLED_APPS = ["django_tasks", "work"] + ["ray_sched.django"] * (SIDE == "outbox")
INSTALLED_APPS += ["procrastinate.contrib.django"] * (SIDE == "procrastinate")
TASKS = {"default": {"BACKEND": "ray_sched.django.Backend"}}
"""
TASKS: Final = """
import time
from django.conf import settings

def start(pipe):
    with open(pipe, "w") as file:
        file.write(f"{time.monotonic()}\\n")

if settings.SIDE == "procrastinate":
    from procrastinate.contrib.django import app
    enqueue = app.task(start).defer
else:
    from django_tasks import task
    start = task(start)
    enqueue = start.enqueue
"""
STATISTICS: Final = """
import django
from django.db import connection
django.setup()
connection.cursor().execute('''
    ALTER TABLE procrastinate_jobs SET (autovacuum_enabled = false);
    INSERT INTO procrastinate_jobs (queue_name, task_name) SELECT 'default', '' FROM generate_series(1, 3000);
    ANALYZE procrastinate_jobs;
    DELETE FROM procrastinate_jobs;
''')
"""
PROGRAM: Final = Path(__file__).with_name("transactions_program.py").read_text()


@contextlib.contextmanager
def _running(folder: Path, side: str, *arguments: str) -> Iterator[subprocess.Popen[str]]:
    env, pipe = {**os.environ, "SIDE": side, "DJANGO_SETTINGS_MODULE": "settings"}, subprocess.PIPE
    command = sys.executable, *arguments
    with subprocess.Popen(command, cwd=folder, env=env, stdin=pipe, stdout=pipe, text=True) as process:
        try:
            yield process
        finally:
            process.terminate()


def _measure(program: subprocess.Popen[str], row: str) -> float:
    assert program.stdin is not None and program.stdout is not None
    print(row, file=program.stdin, flush=True)
    return float(program.stdout.readline())


def _programs(stack: contextlib.ExitStack, sides: Sequence[str]) -> list[subprocess.Popen[str]]:
    """Start the database and all workers, and return a program for each side."""
    database = stack.enter_context(running_postgres(syncs=True))
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    (folder / "work").mkdir()
    files = {"settings.py": f"DATABASE = {database!r}{SETTINGS}", "work/tasks.py": TASKS, "main.py": PROGRAM}
    for name, text in {**files, "work/__init__.py": ""}.items():
        (folder / name).write_text(text)
    migrate, analyze = ("-m", "django", "migrate", "-v0"), ("-c", STATISTICS)
    for side, command in ("outbox", migrate), ("procrastinate", migrate), ("procrastinate", analyze):
        with _running(folder, side, *command) as preparation:
            assert preparation.wait() == 0
    for _ in range(WORKERS):
        stack.enter_context(_running(folder, "procrastinate", "-m", "django", "procrastinate", "worker"))
    settings = {"kvs.path": str(folder / "jobs.db"), "executor.max_count": WORKERS + 1}
    client = stack.enter_context(ray_sched.start(settings, executors=1))
    client.deploy(django="settings", env={"SIDE": "outbox"}, executors=(WORKERS, WORKERS), folder=folder)
    os.environ["RAY_SCHED_HOST"] = client._host
    return [stack.enter_context(_running(folder, side, "main.py")) for side in sides]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument(
        "--only", nargs="+", choices=ROWS, default=[*ROWS], metavar="ROW", help=", ".join(ROWS)
    )
    parser.add_argument("--skip-no-outbox", action="store_true", help="measure only the outbox and the rival")
    given, is_missed = parser.parse_args(), False
    with contextlib.ExitStack() as stack:
        sides = [side for side in SIDES if side != "no outbox" or not given.skip_no_outbox]
        programs = _programs(stack, sides)
        for program in programs:
            _measure(program, "latency")
        print(f"{'':40}{''.join(f'{side:>15}' for side in sides)}  ratios")
        for row in given.only:
            rounds = [[_measure(program, row) for program in programs] for _ in range(given.rounds)]
            medians = "".join(f"{statistics.median(each):15,.2f}" for each in zip(*rounds, strict=True))
            ratios = [
                statistics.median(each[side] / each[-1] for each in rounds) for side in range(len(sides) - 1)
            ]
            is_missed |= ratios[0] > LIMITS[row]
            verdict = f"{LIMITS[row]} {'reached' if ratios[0] <= LIMITS[row] else 'MISSED'}"
            print(
                f"{ROWS[row]:40}{medians}  {', '.join(f'{each:.2f}' for each in ratios)}  {verdict}",
                flush=True,
            )
    return int(is_missed)


if __name__ == "__main__":
    sys.exit(main())
