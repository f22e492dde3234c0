"""Keeps the code of plain calls in the store's memory while the disk is full.

A plain call needs its function, source files and large variables in the store, but not on the disk: its
program registers them again if they are lost. So these writes are acknowledged, and saved when there is
space. Meanwhile the file keeps the earlier values, and the Ingress accepts no job, which might need the code.
"""

from __future__ import annotations

from collections.abc import Iterable

from ray_sched.core.calls.holders import HOLDS
from ray_sched.core.catalog.registry import FUNCTIONS, is_private
from ray_sched.kvs.large_values import LargeValues
from ray_sched.kvs.store_file import Batch, DiskFullError, StoreFile
from ray_sched.wire import anna_pb2 as anna


def writes_only_code(request: anna.KeyRequest) -> bool:
    """Return whether all writes of a request are unnamed code, or hold keys."""
    return request.type == anna.PUT and all(not pair.remove and _is_code(pair.key) for pair in request.tuples)


def _is_code(key: str) -> bool:
    return key.startswith(HOLDS) or (key.startswith(FUNCTIONS) and is_private(key))


class UnsavedCode:
    """The batches that wait for space, merged into one. It is true until they are saved."""

    def __init__(self, large: LargeValues, max_bytes: float) -> None:
        self._large = large
        self._max_bytes = max_bytes
        self._batch: Batch | None = None
        self._replaced: list[int] = []
        """The large values that are unused once the batch is saved."""

    def __bool__(self) -> bool:
        return self._batch is not None

    def add(self, file: StoreFile, batch: Batch, replaced: Iterable[int]) -> None:
        """Keep a batch in memory. Raises DiskFullError if its large values exceed the limit."""
        parts = (*self._large.unsaved.values(), *batch.large.values())
        if sum(len(content) for each in parts for content in each.values()) > self._max_bytes:
            raise DiskFullError(f"the disk of {file.path} is full")
        if self._batch is None:
            file.set_behind(is_behind=True)
            self._batch = Batch(large=self._large.unsaved)
        self.drop_replaced(batch)
        self._batch.removed |= batch.removed
        self._batch.expiries |= batch.expiries
        self._batch.needs |= batch.needs
        for key, rows in batch.rows.items():
            self._batch.rows.setdefault(key, {}).update(rows)
        for number, contents in batch.large.items():
            self._batch.large.setdefault(number, {}).update(contents)
        self._replaced += replaced

    def drop_replaced(self, later: Batch) -> None:
        """Forget the writes that a later batch has overwritten or removed."""
        assert self._batch is not None
        for key in later.removed:
            self._batch.rows.pop(key, None)
        for key in later.rows.keys() & self._batch.rows.keys():
            for number in later.rows[key]:
                self._batch.rows[key].pop(number, None)
        for key in later.expiries:
            self._batch.expiries.pop(key, None)
        for key in later.needs:
            self._batch.needs.pop(key, None)

    def save(self, file: StoreFile) -> None:
        """Write what waits, if anything. Raises KvsError, and DiskFullError if there is still no space."""
        if self._batch is None:
            return
        file.commit(self._batch)
        file.set_behind(is_behind=False)
        self._batch = None
        self._large.unsaved.clear()
        while self._replaced:
            self._large.discard(self._replaced.pop())
