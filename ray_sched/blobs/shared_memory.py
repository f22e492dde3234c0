"""This user's folder in shared memory, and which peers can read it."""

from __future__ import annotations

import contextlib
import os
import re
import stat
from pathlib import Path
from typing import Final

HAS_SHARED_MEMORY: Final = hasattr(os, "eventfd")
"""Linux has both; macOS and Windows have neither."""


def shared_folder() -> Path | None:
    """Return this user's folder in shared memory; None where there is no such memory, or others may write to
    it."""
    if not HAS_SHARED_MEMORY:
        return None
    folder = Path(f"/dev/shm/ray_sched-{os.getuid()}")
    try:
        folder.mkdir(mode=0o700, exist_ok=True)
        found = folder.lstat()
    except OSError:
        return None
    is_ours = stat.S_ISDIR(found.st_mode) and found.st_uid == os.getuid() and not found.st_mode & 0o077
    return folder if is_ours else None


def address_path(kind: str, address: str) -> str:
    """Return the path of a file that belongs to an address; "" if there is no shared memory.

    Containers may share memory, but have other machines behind the same addresses. So the path names the
    network namespace, too.
    """
    if (folder := shared_folder()) is None:
        return ""
    try:
        namespace = re.sub(r"\D", "", os.readlink("/proc/self/ns/net"))
    except OSError:
        return ""
    return f"{folder}/{kind}-{namespace}-{address}"


class NearMark:
    """An empty file that says: the process at this ZeroMQ address reads this machine's shared memory."""

    def __init__(self, address: str) -> None:
        self._path = _mark_path(address)
        with contextlib.suppress(OSError):  # without the mark, large values travel as between machines
            os.close(os.open(self._path, os.O_CREAT | os.O_WRONLY, 0o600))

    def remove(self) -> None:
        with contextlib.suppress(OSError):
            os.unlink(self._path)


def is_near(address: str) -> bool:
    """Return whether the process at a ZeroMQ address has a `NearMark`."""
    return os.path.exists(_mark_path(address))


def _mark_path(address: str) -> str:
    return address_path("near", address.removeprefix("tcp://"))
