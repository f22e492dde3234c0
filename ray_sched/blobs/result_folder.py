"""The folder with the large results of a machine. They outlive the processes of its executors.

The folder is in shared memory. If that is short, spare files and cached files are removed. A result that
still has no space goes to the disk, and the folder has a link to it.

Executors, and programs with unread results, lock the folder. The last of them removes it.
"""

from __future__ import annotations

import contextlib
import errno
import glob
import os
import shutil
import time
import zlib
from builtins import open  # noqa: UP029 (a test with a local group may mock it)
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

with contextlib.suppress(ImportError):  # as in `shared_files`
    import fcntl

from ray_sched.blobs import shared_files
from ray_sched.blobs.machine_cache import MachineCache
from ray_sched.blobs.shared_memory import address_path

ABANDONED_S: Final = 600.0
"""A folder that nobody has locked for this time is from a group that was killed."""
_USERS, _FETCHING, _DISK = ".users", ".fetching", ".disk"


class ResultFolder:
    """The large results of a machine. Thread-safe. Only a folder from `create` can be written to."""

    def __init__(self, path: str) -> None:
        """Lock a folder. Raises OSError if there is none."""
        self._path = path
        self._memory_bytes = 0
        self._cache: MachineCache | None = None
        self._users: int | None = os.open(f"{path}/{_USERS}", os.O_RDONLY | os.O_CLOEXEC)
        fcntl.flock(self._users, fcntl.LOCK_SH)
        self._pid = os.getpid()
        if not os.fstat(self._users).st_nlink:  # its last user has just removed it
            os.close(self._users)
            raise FileNotFoundError(path)

    @classmethod
    def of(cls, ip: str) -> ResultFolder | None:
        """Return the folder of the executors at an address; None if that is another machine."""
        with contextlib.suppress(OSError):
            if "/" not in ip and (path := _path_of(ip)):
                return cls(path)
        return None

    @classmethod
    def create(
        cls, ip: str, disk: Path, memory_bytes: int, cache: MachineCache | None = None
    ) -> ResultFolder:
        """Create or open the folder for an address. Raises OSError.

        Results go to a folder below `disk` while `memory_bytes` of shared memory are in use.
        """
        if not (path := _path_of(ip)):
            raise FileNotFoundError("shared memory is not available")
        for other in glob.glob(f"{os.path.dirname(path)}/results-*"):
            with contextlib.suppress(OSError):
                if other != path and time.time() - os.stat(f"{other}/{_USERS}").st_mtime > ABANDONED_S:
                    cls(other).close()
        while True:
            Path(path).mkdir(0o700, exist_ok=True)
            with contextlib.suppress(FileNotFoundError):
                os.close(os.open(f"{path}/{_USERS}", os.O_CREAT | os.O_RDONLY, 0o600))
                folder = cls(path)
                break
        disk /= os.path.basename(path)
        try:
            os.symlink(disk, f"{path}/{_DISK}")
            shutil.rmtree(disk, ignore_errors=True)  # from before the machine's start
        except FileExistsError:
            for each in (path, f"{path}/{_DISK}"):
                shared_files.remove_abandoned(each)
        folder._memory_bytes, folder._cache = memory_bytes, cache
        return folder

    def exists(self) -> bool:
        return self._users is None or bool(os.fstat(self._users).st_nlink)

    def content_of(self, name: str) -> shared_files.Content:
        """Return the content of a result. Raises FileNotFoundError."""
        return shared_files.Content(self._file(name))

    def names(self) -> list[str]:
        """Return the names of all results, and note that the folder is in use."""
        with contextlib.suppress(OSError):
            os.utime(f"{self._path}/{_USERS}")
            return [name for name in os.listdir(self._path) if not name.startswith(".")]
        return []

    def add(self, name: str, size: int, write: Callable[[int], None]) -> None:
        """Let `write` fill a new file, which it gets as a descriptor. Raises OSError."""
        path = self._file(name)
        if self._make_space(size):
            try:
                with shared_files.new_file(path, reuses=shared_files.spares_for(size)) as (file, _):
                    shared_files.trim(file, size)
                    write(file)
                return
            except OSError as error:
                if error.errno != errno.ENOSPC:  # another process may have taken the space
                    raise
        disk = os.readlink(f"{self._path}/{_DISK}")
        for each in (os.path.dirname(disk), disk):  # `makedirs` gives its mode only to the last folder
            os.makedirs(each, 0o700, exist_ok=True)
        with shared_files.new_file(f"{disk}/{name}") as (file, _):
            write(file)
        with contextlib.suppress(FileExistsError):
            os.symlink(f"{disk}/{name}", path)

    @contextlib.contextmanager
    def fetching(self, name: str) -> Iterator[None]:
        """Wait while another process of this machine fetches the same result."""
        with open(f"{self._path}/{_FETCHING}", "wb") as file:
            fcntl.lockf(file, fcntl.LOCK_EX, 1, zlib.crc32(name.encode()))
            yield

    def remove(self, name: str) -> None:
        """Remove a result. Objects that were read from it stay valid."""
        with contextlib.suppress(OSError):
            if os.path.islink(path := self._file(name)):
                target = os.readlink(path)
                os.unlink(path)
                os.unlink(target)
            else:
                shared_files.make_spare(path)

    def close(self) -> None:
        """Unlock the folder, and remove it if nobody else uses it. May be called again."""
        users, self._users = self._users, None
        if users is None or os.getpid() != self._pid:  # a fork has the lock of its parent
            return
        with contextlib.suppress(OSError):
            fcntl.flock(users, fcntl.LOCK_EX | fcntl.LOCK_NB)
            with contextlib.suppress(OSError):
                shutil.rmtree(os.readlink(f"{self._path}/{_DISK}"))
            removed = f"{self._path}-{os.urandom(4).hex()}"  # so a new executor does not use it meanwhile
            os.rename(self._path, removed)
            shutil.rmtree(removed)
        os.close(users)

    def _make_space(self, size: int) -> bool:
        """Return whether shared memory has space for a result."""
        if not self._missing_bytes(size):
            return True
        shared_files.free_spare()
        if self._cache is not None:
            self._cache.make_space(self._missing_bytes(size))
        return not self._missing_bytes(size)

    def _missing_bytes(self, size: int) -> int:
        """Return how many bytes of shared memory must be freed for a result.

        A result has to stay within the limit, and to leave as much memory free as it takes.
        """
        memory = os.statvfs(self._path)
        used, free = (memory.f_blocks - memory.f_bfree) * memory.f_frsize, memory.f_bavail * memory.f_frsize
        return max(0, used + size - self._memory_bytes, 2 * size - free)

    def _file(self, name: str) -> str:
        if not name or "/" in name or name.startswith("."):
            raise FileNotFoundError(name)
        return f"{self._path}/{name}"


def _path_of(ip: str) -> str:
    return address_path("results", f"{ip}.d")
