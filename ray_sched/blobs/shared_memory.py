"""This user's folder in shared memory, and which peers can read it."""

from __future__ import annotations

import contextlib
import os
import re
import stat
from builtins import open  # noqa: UP029 (a test with a local group may mock it)
from pathlib import Path
from typing import Final

with contextlib.suppress(ImportError):  # as in `shared_files`
    import fcntl

HAS_SHARED_MEMORY: Final = hasattr(os, "eventfd")
"""Whether this system has `eventfd` and shared memory. Linux has both; macOS and Windows have neither."""
_KEYS: Final = b"keys="
"""The start of a `NearMark`."""


def shared_folder() -> Path | None:
    """Return this user's folder in shared memory; None if there is none, or if others have access."""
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
    """A file that says: the process at this ZeroMQ address reads this machine's shared memory.

    The file also names the folder with the access keys of that process, for its user's other programs.

    The mark counts only while its process locks it. The file may outlive the process, and another process may
    get the address. `renew` creates the file.
    """

    def __init__(self, address: str, keys_folder: str = "") -> None:
        self._address = address
        self._content = _KEYS + os.fsencode(keys_folder)
        self._path = ""
        self._file: int | None = None

    def renew(self) -> None:
        """Create the file if it is missing."""
        if os.path.exists(self._path):
            return
        self.remove()
        self._path = _mark_path(self._address)
        with contextlib.suppress(OSError):  # without the mark, large values travel as between machines
            self._file = os.open(self._path, os.O_CREAT | os.O_WRONLY, 0o600)
            fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            os.ftruncate(self._file, os.write(self._file, self._content))

    def remove(self) -> None:
        file, self._file = self._file, None
        if file is not None:
            with contextlib.suppress(OSError):
                os.unlink(self._path)
            os.close(file)


def is_near(address: str) -> bool:
    """Return whether the process at a ZeroMQ address has a `NearMark`."""
    try:
        with open(_mark_path(address), "rb", buffering=0) as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def keys_folder_at(address: str) -> str | None:
    """Return the folder of access keys that a `NearMark` names: "" for no keys, and None without a mark."""
    with contextlib.suppress(OSError):
        content = Path(_mark_path(address)).read_bytes() if is_near(address) else b""
        if content.startswith(_KEYS):
            return os.fsdecode(content.removeprefix(_KEYS))
    return None


def _mark_path(address: str) -> str:
    return address_path("near", address.removeprefix("tcp://"))
