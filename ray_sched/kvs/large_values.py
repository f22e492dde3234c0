"""The bytes of the store's large values, which are in its file or in shared memory (`value_files.py`).

Each large value has a number, which no other value gets while the store is open. A value that no key has any
more is *unused*. It is deleted later, a few parts at a time, so that no request waits long.
"""

from __future__ import annotations

import itertools
from collections import Counter, deque
from functools import partial
from typing import Final

from ray_sched.blobs.shared_files import Content
from ray_sched.kvs.store_file import Batch, StoreFile
from ray_sched.kvs.value_files import ValueFiles, version_of
from ray_sched.kvs.value_parts import NoTransferError, StoredParts, new_version, split, split_file

OVERHEAD_BYTES: Final = 500
"""Bytes that a large value takes in memory."""
SWEPT_PARTS: Final = 8
"""How many parts `sweep` deletes at once. They must fit into the disk's reserve for deleting."""


class LargeValues:
    """Writes, reads and deletes parts. Methods that use the file raise KvsError.

    Without a `file`, the parts stay in memory. With `counts_bytes`, they count against the store's limit.
    """

    def __init__(self, file: StoreFile | None, files: ValueFiles | None, *, counts_bytes: bool) -> None:
        self.files = files
        self._linked: dict[int, list[memoryview]] = {}
        """The parts of the values that are only in shared memory."""
        self._counts_bytes = counts_bytes
        self.unwritten: dict[int, dict[int, bytes]] = {}
        """The parts that the file does not have, by the numbers of value and part."""
        self.unsaved: dict[int, dict[int, bytes]] = {}
        """The parts of earlier batches that wait for space on the disk: see `unsaved_code.py`."""
        self._file = file
        self._numbers = itertools.count(1)
        self._unused: deque[int] = deque()
        self._readers: Counter[int] = Counter()
        """How many clients are reading each value."""
        self._spared: set[int] = set()
        """Unused values that clients are still reading."""

    def load(self) -> dict[int, StoredParts]:
        """Return the file's values by number, without reading their bytes."""
        sizes = {} if self._file is None else self._file.large_sizes()
        values = {number: self.describe(number, parts, size) for number, (parts, size) in sizes.items()}
        if self.files is not None:
            self.files.load()
            values |= {
                number: self._describe_file(number, each) for number, each in self.files.contents.items()
            }
        self._numbers = itertools.count(max(values, default=0) + 1)
        return values

    def describe(self, number: int, parts: int, size: int) -> StoredParts:
        return StoredParts(
            number, parts, size, self.counted(size), partial(self._read, number), new_version()
        )

    def _describe_file(self, number: int, content: Content) -> StoredParts:
        parts = self._linked[number] = split_file(content)
        return self.describe(number, len(parts), sum(map(len, parts)))._replace(version=version_of(content))

    def counted(self, size: int) -> int:
        """Return how much a value of this size counts against the store's limit."""
        return size if self._counts_bytes else OVERHEAD_BYTES

    # --- writing, within a batch of the store ---

    def new_number(self) -> int:
        return next(self._numbers)

    def write_part(self, number: int, part: int, content: bytes) -> None:
        """Write a part, which stays until `discard`."""
        self.unwritten.setdefault(number, {})[part] = content

    def write(self, content: bytes) -> StoredParts:
        """Write a whole value, which stays until `discard`."""
        number = self.new_number()
        self.unwritten[number] = dict(enumerate(split(content)))
        return self.describe(number, len(self.unwritten[number]), len(content))

    def link(self, name: str) -> StoredParts | None:
        """Take a writer's file as a value, which stays until `discard`. None: the parts must be sent."""
        if self.files is None or not self.files.are_only_copies:
            return None
        content = self.files.add(number := self.new_number(), name)
        return None if content is None else self._describe_file(number, content)

    def with_file(self, stored: StoredParts, name: str) -> StoredParts:
        """Keep the writer's file of a value whose parts were sent, if there is space."""
        if self.files is None or self.files.are_only_copies:
            return stored
        content = self.files.add(stored.number, name)
        return stored if content is None else stored._replace(version=version_of(content))

    def end_batch(self) -> None:
        """Free the memory of the parts that the batch has committed, or has failed to commit."""
        if self._file is not None:
            self.unwritten.clear()

    # --- reading ---

    def _read(self, number: int, part: int) -> bytes:
        if number in self._linked:
            return bytes(self._linked[number][part])
        content = self.unwritten.get(number, {}).get(part)
        if content is None:
            content = self.unsaved.get(number, {}).get(part)
        if content is None and self._file is not None:
            content = self._file.read_part(number, part)
        if content is None:
            raise NoTransferError(f"the store has no part {part} of the large value {number}")
        return content

    def hold(self, number: int) -> None:
        """Keep a value until `release`, even if its key changes. A full disk ends this protection."""
        self._readers[number] += 1

    def release(self, number: int) -> None:
        self._readers[number] -= 1
        if not self._readers[number]:
            del self._readers[number]
            if number in self._spared:
                self._spared.remove(number)
                self._unused.append(number)

    # --- deleting ---

    @property
    def has_unused(self) -> bool:
        """True if `sweep` has work."""
        return bool(self._unused)

    def discard(self, number: int) -> None:
        """Let `sweep` delete a value, whichever parts it has."""
        if number in self._readers:
            self._spared.add(number)
        else:
            self._unused.append(number)

    def sweep(self) -> None:
        """Delete some parts of unused values. If that fails, the next call tries again."""
        swept: list[tuple[int, int]] = []
        emptied = 0
        for number in itertools.islice(self._unused, SWEPT_PARTS):
            self.unwritten.pop(number, None)
            self.unsaved.pop(number, None)
            self._linked.pop(number, None)
            if self.files is not None:
                self.files.remove(number)
            if self._file is not None:
                swept += [(number, part) for part in self._file.parts_of(number, SWEPT_PARTS - len(swept))]
            if len(swept) == SWEPT_PARTS:  # this value may have further parts
                break
            emptied += 1
        if self._file is not None and swept:
            self._file.commit(Batch(swept=swept))
        for _ in range(emptied):
            self._unused.popleft()

    def make_space(self) -> bool:
        """Delete all unused values, also those that clients are reading. Returns whether there were any."""
        self._unused += self._spared
        self._spared.clear()
        had_unused = self.has_unused
        while self._unused:
            self.sweep()
        return had_unused
