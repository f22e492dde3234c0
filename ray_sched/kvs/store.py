"""The embedded store: values by key, in memory and, if wanted, in one SQLite file.

The file is read once, when the store is opened, and gets what each batch of writes has changed. A batch costs
one commit, however many writes it has.

Reads are served from memory, with two exceptions. Large last-writer-wins values are only in the file
(`large_values.py`). And the Ingress keeps the small results of jobs in their rows in the same file.
"""

from __future__ import annotations

import heapq
import logging
import math
import os
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from itertools import islice
from typing import Final, TypeGuard, TypeVar

from ray_sched.blobs.shared_files import LARGE_BYTES
from ray_sched.core.calls.destination import GIVEN, ONCE, RESULTS
from ray_sched.core.calls.holders import HOLD_VALUE, HOLDS, LEASE_S, UNHELD_S
from ray_sched.core.catalog.registry import FUNCTIONS
from ray_sched.errors import InvalidArgumentError, KvsError, LatticeMismatchError, StoreFullError
from ray_sched.kvs.large_values import LargeValues
from ray_sched.kvs.lattices import LWW, Lattice, type_name
from ray_sched.kvs.needs import Needs
from ray_sched.kvs.store_file import Batch, DiskFullError, StoreFile
from ray_sched.kvs.timestamps import steady_time
from ray_sched.kvs.unsaved_code import UnsavedCode
from ray_sched.kvs.value_files import ValueFiles
from ray_sched.kvs.value_parts import PART_BYTES, LargeLWW
from ray_sched.kvs.value_rows import RowChange, Single, StoredValue, empty_value
from ray_sched.wire import anna_pb2 as anna
from ray_sched.wire.codec import is_too_long
from ray_sched.wire.sizes import MAX_STORE_KEY_BYTES

logger = logging.getLogger(__name__)

V = TypeVar("V")

OVERHEAD_BYTES: Final = 200
"""Bytes that a key takes in memory beside its name and value."""
MAX_RESULTS: Final = 1 / 16
"""The share of the store for results that were also sent to their callers."""
MAX_WITH_CODE: Final = 7 / 8
"""Large code is refused if it would fill the store beyond this share. Its calls need space for results."""
MAX_WITH_GIVEN: Final = 1 / 2
"""A large argument is refused if it would fill the store beyond this share. It can be sent in a message."""
MAX_UNSAVED: Final = 1 / 2
"""The share for code that waits in memory while the disk is full."""
RECHECKED: Final = 500
"""How many of the expired keys that jobs need are checked again by one `expire`."""


class _Share:
    """A quota for retained results. It tracks their sizes by key, oldest first."""

    def __init__(self, max_bytes: float) -> None:
        self._max_bytes = max_bytes
        self._sizes: dict[str, int] = {}
        self._bytes = 0

    def set(self, key: str, size: int) -> int:
        """Make the key the latest, or forget it if its size is 0. Returns its previous size."""
        before = self._sizes.pop(key, 0)
        self._bytes += size - before
        if size:
            self._sizes[key] = size
        return before

    def excess(self) -> str | None:
        """Return the oldest key if the values take more than the share; otherwise None."""
        return next(iter(self._sizes)) if self._bytes > self._max_bytes and len(self._sizes) > 1 else None


class Store:
    """Lattices by key. Only `len` and `bytes` may be used from several threads. Raises KvsError.

    Without a `path`, the store is in memory alone. A committed write survives the death of the process,
    even by SIGKILL. A power cut or a crash of the system can cost the latest commits, but not the file's
    integrity (SQLite's WAL mode with `synchronous=NORMAL`); with `scratch` it can cost everything, because
    nothing waits for the disk.

    `max_bytes` limits the memory. With `scratch`, large values count as well: a temporary folder is often in
    memory, and the journals need space there.
    """

    def __init__(
        self,
        path: str = "",
        *,
        scratch: bool = False,
        lock_timeout_s: float = 5.0,
        max_bytes: int = 2**63,
        clock: Callable[[], float] | None = None,
        files: ValueFiles | None = None,
    ) -> None:
        self.path = os.path.abspath(os.path.expanduser(path)) if path else ""
        self.bytes = 0
        """How much all keys and values count against `max_bytes`."""
        self._max_bytes = max_bytes
        self._clock = clock or steady_time()
        self.on_change: Callable[[str], None] = lambda key: None
        """Called with each key that changes."""
        self._values: dict[str, StoredValue] = {}
        self._expiries: dict[str, float] = {}
        """When keys expire, in Unix seconds."""
        self._next_expiries: list[tuple[float, str]] = []
        """A heap of (expiry, key). Outdated entries are skipped."""
        self._results = _Share(max_bytes * MAX_RESULTS)
        self._needs = Needs()
        self._kept_for_jobs = OrderedDict[str, None]()
        """The expired keys that the table `uses` names. Nobody tells the store when that ends."""
        self._discarded: list[int] = []
        """The large values that are unused once the current batch is committed."""
        self._unmoved: list[str] = []
        """The keys whose large values an earlier version has written into their rows. `sweep` moves them."""
        self._batch: Batch | None = None
        self._undo: list[Callable[[], object]] = []
        """How to undo the writes of the batch in memory."""
        self._file = StoreFile(self.path, lock_timeout_s, scratch=scratch) if self.path else None
        self.large = LargeValues(self._file, files, counts_bytes=scratch or not self.path)
        self.unsaved = UnsavedCode(self.large, max_bytes * MAX_UNSAVED)
        if self._file is not None:
            try:
                self._load(self._file)
            except BaseException:
                self._file.close()
                raise

    def _load(self, file: StoreFile) -> None:
        unused, lost = self.large.load(), []
        for key, row, lattice, number in file.rows():
            value = self._values.get(key)
            if value is None:
                value = self._values[key] = empty_value(type(lattice))
            if number is None or not isinstance(lattice, LWW):
                value.load(row, lattice)
            elif number in unused:
                value.load(row, LargeLWW(lattice.timestamp, unused.pop(number)))
            else:
                logger.warning("%s is corrupt: the value of the key %r is missing.", self.path, key[:100])
                value.load(row, lattice)
                lost.append(key)
            if _needs_parts(lattice):
                self._unmoved.append(key)
        for number in unused:
            self.large.discard(number)
        self._expiries = file.expiries()
        self._next_expiries = sorted((at, key) for key, at in self._expiries.items())
        self.bytes = sum(_key_bytes(key) + value.bytes for key, value in self._values.items())
        for key in sorted(self._values, key=lambda key: self._expiries.get(key, 0.0)):
            if key.startswith(RESULTS):
                self._results.set(key, self._size_of(key))
        for holder, keys in file.needs():
            self._needs.set(holder, keys)
        file.accept()
        if self.large.files is not None and self.large.files.are_only_copies:
            for key in lost:  # shared memory was emptied
                self.remove(key)
        logger.info("The store in %s holds %d keys.", self.path, len(self._values))

    def __len__(self) -> int:
        return len(self._values)

    def __contains__(self, key: str) -> bool:
        return key in self._values or (key.startswith(ONCE) and self.get(key) is not None)

    def keys(self) -> list[str]:
        return list(self._values)

    def get(self, key: str) -> Lattice | None:
        """Return a key's value. A `LargeLWW` can be read until its key changes, or while it is held."""
        if key.startswith(ONCE) and self._file is not None:
            # The row comes first: the store may have the outcome of an earlier attempt.
            in_row = self._file.result_of_job(key.removeprefix(ONCE), self._clock())
            if in_row is not None:
                return in_row
        value = self._values.get(key)
        return None if value is None else value.lattice

    def put(
        self, key: str, lattice: Lattice, ttl_s: float = 0, *, replaces: bool = False,
        needs: Iterable[str] = (), holder: str = "",
    ) -> None:  # fmt: skip
        """Merge a lattice into the key's value.

        With `ttl_s`, the key expires after that many seconds, unless another value wins. With `replaces`, a
        last-writer-wins value wins whatever its timestamp, and a set replaces a last-writer-wins value. For
        `needs` and `holder` see `Links` in anna.proto.

        The write is committed on return, or at the end of the surrounding batch. After
        LatticeMismatchError, StoreFullError, KvsError, or BadMessageError for a long key, nothing has
        changed.
        """
        if self._batch is None:
            with self.batch():
                self.put(key, lattice, ttl_s, replaces=replaces, needs=needs, holder=holder)
            return
        earlier = self._value_to_merge(key, lattice, replaces)
        value = empty_value(type(lattice)) if earlier is None else earlier
        before = value.lattice if isinstance(value, Single) else None
        if _needs_parts(lattice):
            lattice = self._in_parts(lattice)
        change = value.merge(lattice, replaces=replaces)
        if change is not None:
            self._apply(key, value, change, lattice, is_new=earlier is None)
        self._discard_unless(value.lattice if isinstance(value, Single) else None, before, lattice)
        if change is not None or replaces:
            self._set_expiry(key, self._clock() + ttl_s if ttl_s else None)
            self._set_needs(key, frozenset(needs))
            self._limit(key)
        if holder:
            self.put(holder, LWW(1, HOLD_VALUE), LEASE_S, replaces=True, needs=[key])

    def _set_needs(self, holder: str, keys: frozenset[str]) -> None:
        """Replace what a key needs. An expired key that loses a holder is checked again after `UNHELD_S`."""
        assert self._batch is not None
        before = self._needs.of(holder)
        if keys == before:
            return
        self._needs.set(holder, keys)
        self.on_failure(partial(self._needs.set, holder, before))
        self._batch.needs[holder] = keys
        unheld_at = self._clock() + UNHELD_S
        for key in before - keys:
            if key in self._expiries:
                self._set_expiry(key, max(unheld_at, self._expiries[key]))

    def _value_to_merge(self, key: str, lattice: Lattice, replaces: bool) -> StoredValue | None:
        """Return the value to merge a lattice into; None if it begins a new one. Raises as `put` does."""
        value = self._values.get(key)
        if value is None and is_too_long(key, MAX_STORE_KEY_BYTES):
            self._discard_unless(None, lattice)
            raise InvalidArgumentError(f"a new key must be at most {MAX_STORE_KEY_BYTES} bytes long")
        if value is None or value.kind.type == lattice.type:
            return value
        if replaces and lattice.type == anna.SET and value.kind.type == anna.LWW:
            return None
        self._discard_unless(None, lattice)
        raise LatticeMismatchError(
            f"the key {key!r} holds a {type_name(value.kind.type)} lattice, not {type_name(lattice.type)}"
        )

    def _apply(
        self, key: str, value: StoredValue, change: RowChange, lattice: Lattice, *, is_new: bool
    ) -> None:
        """Add a merge to the batch, or undo it and raise StoreFullError."""
        assert self._batch is not None
        added = change.added_bytes + (_key_bytes(key) if is_new else 0)
        if added > 0 and self.bytes + added > self._max_bytes_for(key, added):
            change.undo()
            self._discard_unless(None, lattice)
            raise self._full()
        if is_new and key in self._values:  # a value of another kind is replaced
            self._delete(key)
        self.on_failure(change.undo)
        self._add_bytes(added)
        if is_new:
            self._set(self._values, key, value)
        self._batch.rows.setdefault(key, {}).update(change.rows)
        self.on_change(key)

    def remove(self, key: str) -> None:
        """Remove the key if it exists. This is committed as a `put` is.

        A key that has a holder stays, and expires when it has none.
        """
        if self._batch is None:
            with self.batch():
                self.remove(key)
        elif key.startswith(HOLDS) and key.endswith("/") and key not in self._values:
            for holder in self._needs.holders_in(key):
                self.remove(holder)
        elif key in self._values and not self._is_held(key):
            self._delete(key)
        elif key in self._values:
            now = self._clock()
            self._set_expiry(key, min(now, self._expiries.get(key, now)))
            if key.startswith(RESULTS):  # a key that stays cannot make space for others
                self.on_failure(partial(self._results.set, key, self._results.set(key, 0)))

    def _is_held(self, key: str) -> bool:
        """Return whether a job needs a key, or another key that stays."""
        now = self._clock()
        for holder in self._needs.holders_of(key):
            if self._expiries.get(holder, math.inf) > now or self._is_used(holder):
                return True
        return self._is_used(key)

    def _is_used(self, key: str) -> bool:
        """Return whether a job needs a key. If so, `expire` asks again later."""
        if self._file is None or not self._file.is_used(key):
            return False
        self._kept_for_jobs[key] = None
        return True

    def _delete(self, key: str) -> None:
        assert self._batch is not None
        value = self._values[key]
        self._add_bytes(-_key_bytes(key) - value.bytes)
        self._set(self._values, key, None)
        self._batch.removed.add(key)
        self._batch.rows.pop(key, None)
        self._discard_unless(None, value.lattice if isinstance(value, Single) else None)
        self._set_expiry(key, None)
        self._set_needs(key, frozenset())
        self._limit(key)
        self.on_change(key)

    @property
    def has_garbage(self) -> bool:
        """True if writes have left work for `expire` or `sweep`."""
        return bool(self.large.has_unused or self._results.excess())

    def expire(self) -> None:
        """Remove the expired keys that have no holder, and the oldest results if they take too much space."""
        now = self._clock()
        is_due = self._next_expiries and self._next_expiries[0][0] <= now
        if not (is_due or self._kept_for_jobs or self._results.excess()):
            return
        with self.batch():
            while (oldest := self._results.excess()) is not None:
                self.remove(oldest)
            for key in [*islice(self._kept_for_jobs, RECHECKED)]:
                del self._kept_for_jobs[key]
                self.on_failure(partial(self._kept_for_jobs.setdefault, key, None))
                if self._expiries.get(key, math.inf) <= now:
                    self.remove(key)
            while self._next_expiries and self._next_expiries[0][0] <= now:
                entry = heapq.heappop(self._next_expiries)
                self.on_failure(partial(heapq.heappush, self._next_expiries, entry))
                expiry, key = entry
                if self._expiries.get(key) == expiry:
                    self.remove(key)

    # --- large values ---

    def check_space(self, key: str, added_bytes: int) -> None:
        """Raise StoreFullError if there is no space for a new value of this key that counts this much."""
        value = self._values.get(key)
        most = self._max_bytes_for(key, added_bytes)
        if self.bytes + added_bytes - (0 if value is None else value.bytes) > most:
            raise self._full()

    def _max_bytes_for(self, key: str, added_bytes: int) -> float:
        if key.startswith(HOLDS):  # nothing is freed before these are written
            return math.inf
        if key.startswith(FUNCTIONS) and added_bytes > PART_BYTES:
            return self._max_bytes * MAX_WITH_CODE
        return self._max_bytes * (MAX_WITH_GIVEN if key.startswith(GIVEN) else 1)

    def sweep(self) -> bool:
        """Delete some unused parts, save code, or move a value out of its row. Returns if work is left."""
        if self.large.has_unused:
            self.large.sweep()
        elif self.unsaved and self._file is not None:
            self.unsaved.save(self._file)
        elif self._unmoved:
            self._move(self._unmoved[-1])
            self._unmoved.pop()
        return self.large.has_unused or bool(self._unmoved)

    def _move(self, key: str) -> None:
        value = self._values.get(key)
        if isinstance(value, Single) and _needs_parts(value.lattice):
            with self.batch():
                large = self._in_parts(value.lattice)
                self._apply(key, value, value.move(large), large, is_new=False)

    def _in_parts(self, lattice: LWW) -> LargeLWW:
        stored = self.large.write(lattice.value)
        self.on_failure(partial(self.large.discard, stored.number))
        return LargeLWW(lattice.timestamp, stored)

    def discard_on_commit(self, number: int) -> None:
        """Discard a large value if the current batch is committed."""
        self._discarded.append(number)

    def _discard_unless(self, current: Lattice | None, *others: Lattice | None) -> None:
        """Discard large values after the batch, except the current one."""
        kept = current.stored.number if isinstance(current, LargeLWW) else None
        for other in others:
            if isinstance(other, LargeLWW) and other.stored.number != kept:
                self.discard_on_commit(other.stored.number)

    # --- batches ---

    @contextmanager
    def batch(self, *, is_code: bool = False) -> Iterator[None]:
        """Commit all writes of the block together at its end, or none if it raises.

        With `is_code`, they wait in memory if the disk is full: see `unsaved_code.py`.

        Raises KvsError, and DiskFullError if the disk has no space.
        """
        if self._batch is not None:
            raise KvsError("a batch of writes is already open")
        self._batch = Batch(large=self.large.unwritten)
        try:
            yield
            self._commit(self._batch, is_code=is_code)
        except BaseException:
            for undo in reversed(self._undo):
                undo()
            raise
        else:
            for number in self._discarded:
                self.large.discard(number)
        finally:
            self.large.end_batch()
            self._batch = None
            self._undo, self._discarded = [], []

    def on_failure(self, undo: Callable[[], object]) -> None:
        """Register a function that is called if the batch is not committed."""
        self._undo.append(undo)

    def _commit(self, batch: Batch, *, is_code: bool) -> None:
        if not self.path or batch.is_empty:
            return
        if self._file is None:
            raise KvsError(f"the store in {self.path} is closed")
        if not is_code and any(batch.needs.values()):  # the file must have what they need
            self.unsaved.save(self._file)
        if not (is_code and self.unsaved):  # code is saved in the order of its writes
            with suppress(DiskFullError) if is_code else nullcontext():
                self._write(self._file, batch)
                return
        self.unsaved.add(self._file, batch, self._discarded)
        self._discarded = []

    def _write(self, file: StoreFile, batch: Batch) -> None:
        try:
            file.commit(batch)
        except DiskFullError:
            if not self.large.make_space():
                raise
            file.commit(batch)
        if self.unsaved:
            self.unsaved.drop_replaced(batch)

    def close(self) -> None:
        """Close the file. Do not use the store afterwards."""
        if self._file is not None:
            with suppress(KvsError):
                self.unsaved.save(self._file)
            self._file.close()
            self._file = None

    def _set(self, table: dict[str, V], key: str, value: V | None) -> None:
        """Set or remove an entry. This is undone if the batch fails."""
        before = table.get(key)
        _put(table, key, value)
        self._undo.append(partial(_put, table, key, before))

    def _set_expiry(self, key: str, expiry: float | None) -> None:
        assert self._batch is not None
        if expiry != self._expiries.get(key):
            self._set(self._expiries, key, expiry)
            self._batch.expiries[key] = expiry
            if expiry is not None:
                heapq.heappush(self._next_expiries, (expiry, key))

    def _add_bytes(self, added: int) -> None:
        self.on_failure(partial(setattr, self, "bytes", self.bytes))
        self.bytes += added

    def _limit(self, key: str) -> None:
        """Update the size of a result in its quota."""
        if key.startswith(RESULTS):
            before = self._results.set(key, self._size_of(key))
            self.on_failure(partial(self._results.set, key, before))

    def _size_of(self, key: str) -> int:
        value = self._values.get(key)
        return 0 if value is None else _key_bytes(key) + value.size

    def _full(self) -> StoreFullError:
        return StoreFullError(f"{self.bytes} bytes are stored, and the limit is {self._max_bytes}")


def _needs_parts(lattice: Lattice | None) -> TypeGuard[LWW]:
    """Return whether a value is in memory, but belongs into the table of large values."""
    return type(lattice) is LWW and len(lattice.value) >= LARGE_BYTES


def _put(table: dict[str, V], key: str, value: V | None) -> None:
    if value is None:
        table.pop(key, None)
    else:
        table[key] = value


def _key_bytes(key: str) -> int:
    return OVERHEAD_BYTES + len(key)
