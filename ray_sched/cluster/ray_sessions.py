"""The session folders of a node. Each start of the head creates one on all nodes, and Ray never removes it.

`ray-sched node` marks its sessions, so that those of other Ray clusters are neither read nor removed.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from pathlib import Path
from typing import Final

from ray_sched.ray_access.processes import machine_id

KEPT: Final = 5
"""The number of earlier sessions whose logs are retained."""
_WORKERS_PREFIX: Final = "ray_sched-"
"""The folder `logs/ray_sched-GROUP-NODE` has an empty file for the worker id of each process of a group."""


def adopt(session: Path) -> None:
    """Mark the node's current session, and remove what is no longer needed of the earlier ones."""
    with contextlib.suppress(OSError):  # on a full disk, the rest frees space
        _mark(session).touch()
    # Sessions in which a group has run come first: repeated failures of Ray must not displace them.
    ranked = sorted(_earlier(session), key=lambda each: (bool(_worker_lists(each)), each.name), reverse=True)
    for each in ranked:
        shutil.rmtree(each / "runtime_resources", ignore_errors=True)  # the pip environments
    for each in ranked[KEPT:]:
        shutil.rmtree(each, ignore_errors=True)


def worker_list(session: Path, group: str, node: str) -> Path:
    """Return the folder with a group's worker ids on a node. The nodes of a machine may share a session."""
    return session / "logs" / f"{_WORKERS_PREFIX}{group}-{node}"


def log_files_of(workers: Path) -> list[Path]:
    """Return the log files of the processes in a `worker_list`."""
    ids = {file.name for file in workers.glob("*")}
    return [file for file in workers.parent.glob("worker-*.???") if file.name.split("-")[1] in ids]


def earlier_log_files(session: Path, group: str, living_nodes: set[str]) -> list[Path]:
    """Return a group's log files from before the restarts of this machine's `ray-sched node`."""
    if not _is_marked(session):
        return []
    files = []
    for each in (session, *_earlier(session)):  # a restarted worker is a new node in the same session
        for workers in _worker_lists(each):
            node = workers.name.rpartition("-")[2]
            if node not in living_nodes and workers == worker_list(each, group, node):
                files += log_files_of(workers)
    return files


def _worker_lists(session: Path) -> list[Path]:
    return [*session.glob(f"logs/{_WORKERS_PREFIX}*")]


def _earlier(session: Path) -> list[Path]:
    others = (each for each in session.parent.glob("session_*") if each != session and not each.is_symlink())
    return [*filter(_is_marked, others)]


def _mark(session: Path) -> Path:
    return session / f"ray-sched-node-{machine_id()}"


def _is_marked(session: Path) -> bool:
    with contextlib.suppress(OSError):  # all users share Ray's temporary folder
        return _mark(session).lstat().st_uid == os.getuid()
    return False
