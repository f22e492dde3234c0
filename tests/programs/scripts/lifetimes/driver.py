"""Runs generated programs on a group with small limits: `python driver.py HOST SEED PROGRAMS STEPS RESTARTS`.

Run it in an empty folder, with a `/dev/shm` of its own. It uses only what the manual shows, and reads the
store's file.
"""

import os
import random
import sqlite3
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

import psutil

import ray_sched

host, (seed, programs, steps, restarts) = sys.argv[1], map(int, sys.argv[2:])
chance = random.Random(seed)
os.environ.update(
    RAY_SCHED_HOST=host,
    RAY_SCHED_STATE_DIR=str(Path("state").absolute()),
    RAY_SCHED_KVS_PATH=str(Path("store.db").absolute()),
    RAY_SCHED_KVS_MAX_BYTES="24000000",
    RAY_SCHED_EXECUTOR_CACHE_BYTES="8000000",
    RAY_SCHED_EXECUTOR_COUNT="2",
    RAY_SCHED_START_TIMEOUT_S="200",
)
MODULE = """
import hashlib
import numpy as np

WEIGHTS = None
PADDING = {padding!r}

def weights():
    return WEIGHTS

def checksum(*values):
    return hashlib.sha256(b"".join(np.asarray(each).tobytes() for each in values)).hexdigest()
"""
VALUES = ("funcs/%~%", "ray_sched/shared/%", "ray_sched/given/%", "ray_sched/blobs/%")


def command(*args):
    done = subprocess.run(
        [sys.executable, "-m", "ray_sched.cli.main", *args, "--host", host],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr


def eventually(wrong, what, timeout_s=90):
    deadline = time.monotonic() + timeout_s
    while (found := wrong()) and time.monotonic() < deadline:
        time.sleep(0.5)
    assert not found, f"{what}: {found}"


def files(folder):
    return {file.name: file.read_text() for file in Path(folder).iterdir()}


def missing():
    with ray_sched.connect() as client:
        assert not (failed := client.jobs(state="failed")), [job.error for job in failed]
    return sorted(dict(files("expected").items() - files("got").items()))


def plain_calls_wait():
    with ray_sched.connect() as client:
        return len(missing()) > len(client.jobs(state="waiting"))


def kept_in_store():
    """Return what the store has of code, shared values and arguments."""
    with closing(sqlite3.connect("file:store.db?mode=ro", uri=True)) as store:
        found = [
            key
            for like in VALUES
            for (key,) in store.execute("SELECT key FROM parts WHERE key LIKE ?", [like])
        ]
        found += store.execute("SELECT * FROM uses").fetchall()
        found += store.execute("SELECT * FROM parts WHERE key GLOB 'ray_sched/holds/*/[0-9]*'").fetchall()
    return found


def kept_in_memory():
    return [str(file) for file in Path("/dev/shm").glob("ray_sched-*/**/*") if is_value(file)]


def is_value(file):
    try:
        return file.is_file() and file.stat().st_size >= 1 << 16 and file.parent.name.startswith(FOLDERS)
    except FileNotFoundError:
        return False


FOLDERS = ("values", "store", "results", "cache")


def deleted_files_of_store():
    """Return the files in shared memory that the store's process keeps open after their removal."""
    ours = os.environ["RAY_SCHED_STATE_DIR"]
    stores = [
        each for each in psutil.process_iter(["cmdline"]) if "::Kvs" in " ".join(each.info["cmdline"] or ())
    ]
    [store] = [each for each in stores if each.environ().get("RAY_SCHED_STATE_DIR") == ours]
    links = [os.readlink(link) for link in Path(f"/proc/{store.pid}/fd").iterdir()]
    return [link for link in links if link.startswith("/dev/shm/ray_sched") and link.endswith("(deleted)")]


for folder in "expected", "got":
    Path(folder).mkdir()
Path("program.py").write_text(Path(__file__).with_name("program.py").read_text())
command("up", "--detach")
try:
    restart_after = chance.sample(range(programs), restarts)
    for number in range(programs):
        Path("edited.py").write_text(MODULE.format(padding=chance.randbytes(5000).hex()))
        subprocess.run(
            [sys.executable, "-B", "program.py", str(seed * 1000 + number), str(steps)], check=True
        )
        if number in restart_after:  # a stop ends the plain calls that wait
            eventually(plain_calls_wait, "plain calls end")
            command("down")
            command("up", "--detach")
    eventually(missing, "calls without the right checksum")
    print(len(files("got")), "calls are right", flush=True)
    eventually(kept_in_store, "rows without a holder")
    eventually(deleted_files_of_store, "descriptors")
    print("the store has nothing left", flush=True)
    eventually(kept_in_memory, "files without a holder")
    print("nothing is left")
finally:
    command("down", "--now")
