"""The cache of a machine: files in shared memory with copies of values that are also kept elsewhere.

The executors of a machine share it. It has values of the key-value store, large variables of functions, and
the large arguments of programs on other machines. A reader that finds no file fetches the value again.

The least recently used file is removed first. That happens when the cache is over its size, and when a result
needs the memory. Results are never removed for space, because they may have no other copy.

A *constant* is a file that is named after the hash of its content. It stays while a process has mapped it.
Removing it would free nothing, and the next call would fetch a second copy.

Adding a file does not list the folder. A counter in the file `_SIZE` has an upper bound of the cache's size,
and the folder is listed only when that exceeds the limit. Such an eviction frees some further space, so that
many files can be added before the next one.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import sys
import time
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import quote, unquote

with contextlib.suppress(ImportError):  # as in `shared_files`
    import fcntl

from ray_sched.blobs import shared_files
from ray_sched.blobs.shared_memory import address_path, shared_folder

CONSTANTS: Final = "ray_sched/constants/"
"""Prefix of the names that have the hash of their content."""
CONSTANT_S: Final = 10.0
"""Constants expire after this time without use, because most are needed only once."""
LOCKS: Final = 64
MAX_NAME_LENGTH: Final = 250
"""Values that need a longer file name are not cached."""
EVICTED_SHARE: Final = 16
"""An eviction frees further space for one of this many files."""
_SIZE: Final = ".size"
_LATEST: Final = ".latest-"
"""Prefix of a link to the latest constant whose name has a given beginning."""


class _File(NamedTuple):
    used_at: float
    size: int
    path: str


class MachineCache:
    """The cached files of one machine. Thread-safe.

    `ip` is the address of the machine's executors. With `max_bytes` of 0, nothing is cached.
    `on_evicted` gets the store keys that this process evicts.
    """

    def __init__(self, ip: str, max_bytes: int, on_evicted: Callable[[str], None] = lambda key: None) -> None:
        self._on_evicted = on_evicted
        self._max_bytes = max_bytes
        self._folder = address_path("cache", ip) if max_bytes and shared_files.folder() else ""
        self._may_expire = False

    def path_of(self, name: str) -> str:
        """Return the path of a value's file; "" if it cannot have one."""
        file = quote(name, safe="")
        if not self._folder or len(file) > MAX_NAME_LENGTH or file.startswith("."):
            return ""
        return f"{self._folder}/{file}"

    def can_hold(self, name: str, size_bytes: int) -> bool:
        return size_bytes <= self._max_bytes and bool(self.path_of(name))

    def names(self) -> list[str]:
        files = [file for file in shared_files.files_in(self._folder) if not file.name.startswith(".")]
        return sorted(unquote(file.name) for file in files if file.is_file())  # a link may have no target

    def add(self, name: str, write: Callable[[int], None]) -> shared_files.Content:
        """Cache a file that `write` fills, and return its content. Raises OSError."""
        if not self._create_folder():
            raise FileNotFoundError(name)
        with shared_files.new_file(path := self.path_of(name)) as (file, _):
            write(file)
            # Others may replace or evict the file as soon as it has its name.
            content = shared_files.Content(f"/proc/self/fd/{file}")
        content.path = path
        self._on_added(path)
        return content

    def link(self, name: str, source: str) -> None:
        """Cache a file of the store, for as long as the store has it. Raises OSError.

        The link is symbolic, so that the memory of a removed value is free for the next one.
        """
        if not self._create_folder():
            raise FileNotFoundError(name)
        self._link(source, self.path_of(name))
        self._on_added(self.path_of(name))
        self._may_expire = True

    def _link(self, source: str, path: str) -> None:
        os.symlink(source, draft := f"{self._folder}/.{shared_files.new_name()}")
        os.rename(draft, path)

    @contextlib.contextmanager
    def fetching(self, name: str) -> Iterator[None]:
        """Lock a name, so that one executor fetches its value while the others wait. Raises OSError.

        Many names share a lock. So the block must not take another one, and must not run user code.
        """
        if not self._create_folder():
            raise FileNotFoundError(name)
        with _locked(f"{self._folder}/.lock-{zlib.crc32(name.encode()) % LOCKS}"):
            yield

    def constant(
        self,
        name: str,
        write: Callable[[int], None],
        ending: Callable[[], str] | None = None,
        unused: Sequence[str] = (),
    ) -> shared_files.Content:
        """Return the content of a file that is named after its hash. Raises OSError if there is no space.

        If the file is missing, one executor of this machine calls `write` with a descriptor.

        With `ending`, which may block, the file's name is `name + ending()`. If the cache has no file that
        starts with `name`, the file is written before `ending` is called. It may overwrite a file whose name
        begins with one of `unused`, because writing to used memory is faster.
        """
        path = beginning = self.path_of(CONSTANTS + name)
        if not beginning:
            raise FileNotFoundError(name)
        self._may_expire = True
        with self.fetching(name):
            may_exist = ending is None or os.path.exists(self._latest(name))
            if ending is not None and may_exist:
                path += quote(ending(), safe="")
            is_new = not (may_exist and os.path.exists(path))
            if is_new:
                reuses = (os.path.realpath(self._latest(each)) for each in unused)
                with shared_files.new_file(path, reuses=reuses) as (file, _):
                    write(file)
            if ending is not None and is_new:
                if not may_exist:
                    path += quote(ending(), safe="")
                    os.rename(beginning, path)
                self._link(path, self._latest(name))
            mark_used(path)
            content = shared_files.Content(path)
        if is_new:
            self._on_added(path)
        self._may_expire = True
        return content

    def _latest(self, name: str) -> str:
        return f"{self._folder}/{_LATEST}{quote(name, safe='')}"

    def _on_added(self, path: str) -> None:
        mark_used(path)
        with contextlib.suppress(FileNotFoundError):  # another executor has removed it
            self.make_space(added_bytes=os.stat(path).st_size)

    def make_space(self, wanted_bytes: int = 0, *, added_bytes: int = 0) -> None:
        """Remove files until the cache is within its size, and `wanted_bytes` were freed.

        If the cache is smaller than `wanted_bytes`, removing files would not help, so they stay.
        """
        if not self._folder:
            return
        with contextlib.suppress(OSError), _locked(f"{self._folder}/{_SIZE}") as counter:
            counted = os.pread(counter, 8, 0)  # empty at first, and if memory was full
            bound = int.from_bytes(counted, sys.byteorder) + added_bytes
            if not counted or bound > self._max_bytes or 0 < wanted_bytes <= bound:
                bound = self._evict_oldest(wanted_bytes)
            os.pwrite(counter, bound.to_bytes(8, sys.byteorder), 0)

    def _evict_oldest(self, wanted_bytes: int) -> int:
        """Evict files as `make_space` says, and return the size of the others."""
        files = sorted(self._files())
        total = sum(file.size for file in files)
        most = self._max_bytes if wanted_bytes > total else min(self._max_bytes, total - wanted_bytes)
        further = len(files) // EVICTED_SHARE * total // max(len(files), 1)
        for file in files:
            if total <= (most if file is files[-1] else most - further):
                break
            if not self._is_in_use(file):
                total -= file.size
                self._evict(file.path)
        return total

    def remove(self, names: Iterable[str]) -> None:
        """Evict the files of values that the store no longer has."""
        for path in filter(None, map(self.path_of, names)):
            self._evict(path)

    def _evict(self, path: str) -> None:
        with contextlib.suppress(FileNotFoundError):  # another executor has evicted it
            os.unlink(path)
            name = unquote(os.path.basename(path))
            if not name.startswith((CONSTANTS, ".")):
                self._on_evicted(name)

    def _is_in_use(self, file: _File) -> bool:
        return file.path.startswith(self.path_of(CONSTANTS)) and shared_files.is_read(file.path)

    def adopt_files(self) -> None:
        """Let `expire` look for the files that a process has left, which can no longer remove them."""
        self._may_expire = True

    def expire(self) -> None:
        """Remove unused constants, and links without a target. Executors call this periodically."""
        if not self._may_expire:
            return
        beginning = self.path_of(CONSTANTS)
        files = self._files()
        constants = [file for file in files if file.path.startswith(beginning)]
        self._may_expire = bool(constants) or any(os.path.islink(file.path) for file in files)
        for file in constants:
            if self._is_in_use(file):
                with contextlib.suppress(FileNotFoundError):
                    os.utime(file.path)
            elif time.time() - file.used_at > CONSTANT_S:
                Path(file.path).unlink(missing_ok=True)

    def clear(self) -> None:
        """Remove all files. Objects that were read from them stay valid."""
        if self._folder:
            shutil.rmtree(self._folder, ignore_errors=True)

    def _files(self) -> list[_File]:
        files = []
        for entry in shared_files.files_in(self._folder):
            try:
                status = entry.stat()
            except FileNotFoundError:  # another executor has removed it, or the store has removed its target
                if entry.is_symlink():
                    self._evict(entry.path)
                continue
            if status.st_size and not entry.name.startswith((_SIZE, _LATEST)):  # empty files are locks
                files.append(_File(max(status.st_atime, status.st_mtime), status.st_size, entry.path))
        return files

    def _create_folder(self) -> bool:
        """Create the folder if it is missing; return False if memory is full."""
        with contextlib.suppress(OSError):
            if shared_folder() is not None:
                Path(self._folder).mkdir(0o700, exist_ok=True)
                return True
        return False


@contextlib.contextmanager
def _locked(path: str) -> Iterator[int]:
    """Create a file if it is missing, lock it, and yield its descriptor. Raises OSError."""
    file = os.open(path, os.O_CREAT | os.O_RDWR | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield file
    finally:
        fcntl.flock(file, fcntl.LOCK_UN)  # another thread may have forked meanwhile
        os.close(file)


def mark_used(path: str, *, keeps_age: bool = False) -> None:
    """Make a file the most recently used one. With `keeps_age`, its modification time stays."""
    now_ns = time.time_ns()  # the file system's own clock only ticks every few milliseconds
    try:
        os.utime(path, ns=(now_ns, os.stat(path).st_mtime_ns if keeps_age else now_ns))
    except FileNotFoundError:
        return
