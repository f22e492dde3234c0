"""The cache of a machine: files in shared memory with copies of values that are also kept elsewhere.

The executors of a machine share it. It has values of the key-value store, large variables of functions, and
the large arguments of programs on other machines. A reader that finds no file fetches the value again.

The least recently used file is removed first. That happens when the cache is over its size, and when a result
needs the memory. Results are never removed for space, because they may have no other copy.

A *constant* is a file that is named after the hash of its content. It stays while a process has mapped it.
Removing it would free nothing, and the next call would fetch a second copy.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import time
import zlib
from builtins import open  # noqa: UP029 (a test with a local group may mock it)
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
        self._has_constants = False

    def path_of(self, name: str) -> str:
        """Return the path of a value's file; "" if it cannot have one."""
        file = quote(name, safe="")
        if not self._folder or len(file) > MAX_NAME_LENGTH or file.startswith("."):
            return ""
        return f"{self._folder}/{file}"

    def can_hold(self, name: str, size_bytes: int) -> bool:
        return size_bytes <= self._max_bytes and bool(self.path_of(name))

    def names(self) -> list[str]:
        files = shared_files.files_in(self._folder)
        return sorted(unquote(file.name) for file in files if not file.name.startswith("."))

    def add(self, name: str, write: Callable[[int], None]) -> shared_files.Content:
        """Cache a file that `write` fills, and return its content. Raises OSError."""
        if not self._create_folder():
            raise FileNotFoundError(name)
        with shared_files.new_file(path := self.path_of(name)) as (file, _):
            write(file)
            # Others may replace or evict the file as soon as it has its name.
            content = shared_files.Content(f"/proc/self/fd/{file}")
        content.path = path
        mark_used(path)
        self.make_space()
        return content

    def link(self, name: str, source: str) -> None:
        """Cache a file of the store, for as long as the store has it. Raises OSError.

        The link is symbolic, so that the memory of a removed value is free for the next one.
        """
        if not self._create_folder():
            raise FileNotFoundError(name)
        os.symlink(source, draft := f"{self._folder}/.{shared_files.new_name()}")
        os.rename(draft, self.path_of(name))
        mark_used(self.path_of(name))
        self.make_space()

    @contextlib.contextmanager
    def fetching(self, name: str) -> Iterator[None]:
        """Lock a name, so that one executor fetches its value while the others wait. Raises OSError.

        Many names share a lock. So the block must not take another one, and must not run user code.
        """
        if not self._create_folder():
            raise FileNotFoundError(name)
        with open(f"{self._folder}/.lock-{zlib.crc32(name.encode()) % LOCKS}", "w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            try:
                yield
            finally:
                fcntl.flock(lock, fcntl.LOCK_UN)  # another thread may have forked meanwhile

    def constant(
        self,
        name: str,
        write: Callable[[int], None],
        ending: Callable[[], str] = str,
        unused: Sequence[str] = (),
    ) -> shared_files.Content:
        """Return the content of a file that is named after its hash. Raises OSError if there is no space.

        If the file is missing, one executor of this machine calls `write` with a descriptor.

        The file's name is `name + ending()`, and `ending` may block. If no cached file's name starts with
        `name`, the file is written before `ending` is called. It may overwrite a file whose name begins with
        one of `unused`, because writing to used memory is faster.
        """
        beginning = self.path_of(CONSTANTS + name)
        if not beginning:
            raise FileNotFoundError(name)
        with self.fetching(name):
            paths = [file.path for file in os.scandir(self._folder)]
            may_exist = any(each.startswith(beginning) for each in paths)
            path = beginning + quote(ending(), safe="") if may_exist else beginning
            if not os.path.exists(path):
                spare = tuple(filter(None, [self.path_of(CONSTANTS + each) for each in unused]))
                reuses = [each for each in paths if each.startswith(spare)]
                with shared_files.new_file(path, reuses=reuses) as (file, _):
                    write(file)
            if not may_exist:
                path = beginning + quote(ending(), safe="")
                os.rename(beginning, path)
            mark_used(path)
            content = shared_files.Content(path)
        self.make_space()
        self._has_constants = True
        return content

    def make_space(self, wanted_bytes: int = 0) -> None:
        """Remove files until the cache is within its size, and `wanted_bytes` were freed.

        If the cache is smaller than `wanted_bytes`, removing files would not help, so they stay.
        """
        files = self._files()
        total = sum(file.size for file in files)
        most = self._max_bytes if wanted_bytes > total else min(self._max_bytes, total - wanted_bytes)
        for file in sorted(files):
            if total <= most:
                return
            if not self._is_in_use(file):
                total -= file.size
                self._evict(file.path)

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

    def expire(self) -> None:
        """Remove the constants that were not used for a while. Executors call this periodically."""
        if not self._has_constants:
            return
        beginning = self.path_of(CONSTANTS)
        constants = [file for file in self._files() if file.path.startswith(beginning)]
        self._has_constants = bool(constants)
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
            if status.st_size:  # the others are locks
                files.append(_File(max(status.st_atime, status.st_mtime), status.st_size, entry.path))
        return files

    def _create_folder(self) -> bool:
        """Create the folder if it is missing; return False if memory is full."""
        with contextlib.suppress(OSError):
            if shared_folder() is not None:
                Path(self._folder).mkdir(0o700, exist_ok=True)
                return True
        return False


def mark_used(path: str, *, keeps_age: bool = False) -> None:
    """Make a file the most recently used one. With `keeps_age`, its modification time stays."""
    now_ns = time.time_ns()  # the file system's own clock only ticks every few milliseconds
    try:
        os.utime(path, ns=(now_ns, os.stat(path).st_mtime_ns if keeps_age else now_ns))
    except FileNotFoundError:
        return
