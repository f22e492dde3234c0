"""The store's large values as files in shared memory, so that readers get them as they get large results.

A writer on the store's machine leaves a file (`shared_files`), and the store makes a hard link to it. For
other writers, the store fills that file from their parts. Readers on its machine map the file. Others fetch
it from this folder's server, or from each other (`copies.py`).

The file of `put` or `share` has the value in its parts, and the version as its note. The file of an argument
has no note, and is the value as a whole.

In a temporary store, the file is the only copy: it outlives the store's process, and counts against
`kvs.max_bytes`. A persistent store has the value on disk, too, and drops its oldest files for new ones.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from builtins import open  # noqa: UP029 (a test with a local group may mock it)
from typing import Final

from ray_sched.blobs import shared_files
from ray_sched.blobs.shared_files import Content
from ray_sched.blobs.shared_memory import address_path
from ray_sched.kvs.value_parts import new_version
from ray_sched.wire.sizes import MAX_VALUE_BYTES

FILE_BYTES: Final = 1 << 19
"""Smaller values get no file."""
MAX_FILES: Final = shared_files.MAX_MAPPED * 3 // 4
MAX_BYTES: Final = 1 << 31
MAX_SHARE: Final = 1 / 8
"""The share of shared memory for these files. Arguments and results need it, too."""


def folder_of(host: str) -> str:
    """Return the folder of the store at an address. It exists only on the store's machine."""
    return address_path("stored", host)


def name_of(number: int, version: int) -> str:
    """Return the name of a large value's file, whether or not it has one."""
    return f"{number}-{version:x}"


def version_of(content: Content) -> int:
    """Return the version of a value in `ValueFiles.contents`."""
    return int(content.path.rpartition("-")[2], 16)


class ValueFiles:
    """The files of one store, by the numbers of their values. Only `content_of` is thread-safe.

    They stay mapped, so they survive the removal of their folder, as systemd does it at a logout.
    """

    def __init__(self, host: str, *, are_only_copies: bool) -> None:
        self.are_only_copies = are_only_copies
        self.contents: dict[int, Content] = {}
        """The oldest first. Read-only."""
        self._folder = folder_of(host)

    def load(self) -> None:
        """Open the files that the store's previous process has left."""
        self._create_folder()
        for file in shared_files.files_in(self._folder):
            with contextlib.suppress(OSError, ValueError):
                self.contents[int(file.name.partition("-")[0])] = Content(file.path)

    def add(self, number: int, name: str) -> Content | None:
        """Link a writer's file. Return None if it is not here, or does not fit."""
        with contextlib.suppress(OSError, ValueError):
            written = shared_files.content_of(name)
            size = len(written.whole)
            if size <= MAX_VALUE_BYTES and self._create_folder() and self._make_space(size):
                path = f"{self._folder}/{name_of(number, written.note or new_version())}"
                with open(written.path, "r+b") as file:
                    shared_files.trim(file.fileno(), size)
                shared_files.link(name, path)
                self.contents[number] = Content(path)
        return self.contents.get(number)

    def fill(self, name: str, content: bytes, end: int) -> bool:
        """Write bytes that end at a position of a writer's file. Return False if there is no space."""
        with contextlib.suppress(OSError):
            if self._create_folder() and len(content) <= end <= self._max_bytes():
                file = os.open(f"{shared_files.folder()}/{name}", os.O_CREAT | os.O_WRONLY, 0o600)
                try:
                    shared_files.write_at(file, memoryview(content), end - len(content))
                finally:
                    os.close(file)
                return True
        return False

    def _max_bytes(self) -> float:
        return min(MAX_BYTES, MAX_SHARE * shutil.disk_usage(self._folder).total)

    def _make_space(self, size: int) -> bool:
        most = self._max_bytes()
        while len(self.contents) >= MAX_FILES or size + self._bytes() > most:
            if self.are_only_copies or size > most:
                return False
            self.remove(next(iter(self.contents)))
        return True

    def _bytes(self) -> int:
        return sum(len(each.whole) for each in self.contents.values())

    def content_of(self, name: str) -> Content:
        """Return a file by its name. Raises FileNotFoundError."""
        number = name.partition("-")[0]
        content = self.contents.get(int(number)) if number.isdecimal() else None
        if content is None or os.path.basename(content.path) != name:
            raise FileNotFoundError(name)
        return content

    def remove(self, number: int) -> None:
        """Remove the file of a value, if it has one. Objects that were read from it stay valid."""
        with contextlib.suppress(KeyError, OSError):
            shared_files.make_spare(self.contents.pop(number).path)

    def clear(self) -> None:
        """Remove all files, and the folder."""
        self.contents.clear()
        shutil.rmtree(self._folder, ignore_errors=True)
        shared_files.free_spare()

    def _create_folder(self) -> bool:
        with contextlib.suppress(OSError):
            if shared_files.folder() is not None:
                os.makedirs(self._folder, 0o700, exist_ok=True)
                return True
        return False
