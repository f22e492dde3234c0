"""Writes `stores/VERSION.tar.xz` for `test_stores.py`, with the release that is installed.

Use Python 3.11, with paths that may be published. A store has those of Python and of the environment:

    /usr/bin/python3.11 -m venv /tmp/app/venv && /tmp/app/venv/bin/pip install ".[django]" numpy
    /tmp/app/venv/bin/python tests/released/write_store.py
"""

from __future__ import annotations

import importlib.metadata
import os
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

HERE = Path(__file__).absolute().parent
WORK = Path("/tmp/app/work")
PROJECT = WORK / "project"
RAY_SCHED = "-m", "ray_sched.cli.main"


def host_of(version: str) -> str:
    """Return the address of a release's group. Stored clients and remote functions connect to it."""
    return f"127.0.9.{version.split('.')[1]}"


def main() -> None:
    version = importlib.metadata.version("ray-sched")
    host, minor = host_of(version), int(version.split(".")[1])
    environment = {
        "PATH": os.defpath,
        "HOME": str(WORK),
        "TMPDIR": str(WORK),
        "RAY_SCHED_STATE_DIR": str(WORK / "state"),
        "RAY_SCHED_HOST": host,
        "RAY_SCHED_START_TIMEOUT_S": "200",
        "SHOP_DATABASE": str(WORK / "django.db"),
        "OUTBOX_APP": "ray_sched.django" if minor >= 4 else "",
    }

    def python(*arguments: str, **variables: str) -> str:
        command = [sys.executable, *arguments]
        return subprocess.check_output(command, cwd=PROJECT, env=environment | variables, text=True)

    def django(*arguments: str) -> str:
        return python(*arguments, DJANGO_SETTINGS_MODULE="settings")

    shutil.copytree(HERE / "scripts/store", PROJECT, ignore=shutil.ignore_patterns("__pycache__"))
    tasks = token = ""
    store = f"--kvs-path={WORK}/store.db"
    python(*RAY_SCHED, "up", "--host", host, "--executors", "2", store, "--no-web", "--detach")
    try:
        if minor >= 3:
            django("-m", "django", "migrate")
            token = python(*RAY_SCHED, "token", "new", "billing", "--allow", "shop").strip()
        python("fill.py", token)
        if minor >= 3:
            tasks += django("enqueue_tasks.py")
    finally:
        python(*RAY_SCHED, "down")
    if minor >= 4:
        tasks += django("enqueue_tasks.py")
    (WORK / "tasks.txt").write_text(tasks)
    with tarfile.open(HERE / f"stores/{version}.tar.xz", "w:xz") as archive:
        for file in sorted([*WORK.glob("*.db"), *WORK.glob("*.db-wal"), WORK / "tasks.txt"]):
            archive.add(file, file.name)
    shutil.rmtree(WORK)


if __name__ == "__main__":
    main()
