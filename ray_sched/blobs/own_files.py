"""The files that hold a program's large arguments, with each content only once.

An argument consists of parts: its pickle, and the buffers of its large arrays. A new argument is one file. If
a file of a pending call has one of its parts already, the argument only names that part (`Value.parts`).

- The bytes are compared for each call, so a changed array is a new part. A sample finds the candidates, so an
  argument that is sent once is not read twice. A map over a list compares each array only once.
- Files never change. Each reader maps them copy-on-write.
- A file lives as long as a call holds its `OwnFile`.
"""

from __future__ import annotations

import contextlib
import logging
import os
import weakref
from collections import Counter
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from functools import cache, cached_property
from typing import Any, Final, NamedTuple

from ray_sched.blobs import shared_files
from ray_sched.blobs.shared_files import LARGE_BYTES, Content, digest
from ray_sched.serialization import arrays
from ray_sched.wire import cloudburst_pb2 as cb

log = logging.getLogger(__name__)

IN_PARTS: Final = "ray_sched/in-parts"
"""`Value.shared` of a value with `parts`. No file has this name."""
STORED_BYTES: Final = 1 << 20
"""A smaller argument that has no file stays in the message: the store would cost each call a round trip."""
SAMPLE_BYTES: Final = 64
MAX_UNCHANGED: Final = 64
MAX_CANDIDATES: Final = 4
"""How many parts with the same sample are compared."""
CHUNK_BYTES: Final = 1 << 17
"""Parts are compared in chunks that fit into the processor's cache."""
HINT_BYTES: Final = 2_000_000_000
"""Comparing this much of one part takes about half a second, and gets a hint."""

expects_reuse: Final = ContextVar("expects_reuse", default=False)
"""True if later calls will probably name the parts of a new file."""
keeps_small_pickles: Final = ContextVar("keeps_small_pickles", default=False)
"""True if the pickle of a small argument may go into the message, which saves a second one.

Its protocol is 5. Cloudburst programs may need 4, and so do the hashes that are stored with idempotency keys.
"""
unchanged: Final[ContextVar[dict[int, tuple[weakref.ref[Any], _Place]] | None]] = ContextVar(
    "unchanged", default=None
)
"""Set while the program cannot modify its arrays: the places of those that were compared, by their ids."""
sources: Final[dict[str, weakref.ref[Any]]] = {}
"""By file name: a weak reference to the owner of the array that the file was written from."""
_by_name: Final[weakref.WeakValueDictionary[str, OwnFile]] = weakref.WeakValueDictionary()
_by_sample: Final[weakref.WeakValueDictionary[tuple[Any, ...], _Candidates]] = weakref.WeakValueDictionary()
if hasattr(os, "register_at_fork"):  # the parent may remove its files at any time
    os.register_at_fork(after_in_child=_by_sample.clear)


class Sharing(NamedTuple):
    """How the large arguments of a call are kept."""

    reuses: bool = False
    """Whether they may name the parts of other calls."""
    for_store: bool = False
    """Whether executors cannot read this program's files. The contents are then in its own memory."""
    least_bytes: int = LARGE_BYTES
    """A smaller argument stays in the message."""


class OwnFile:
    """A file of shared memory, which is removed when this object is garbage-collected."""

    is_for_store = False
    is_reused = False
    """Whether several calls may name this content."""

    def __init__(self, name: str, size: int) -> None:
        self.name, self.size = name, size
        self.keeps: set[object] = set()
        """What has to live as long as this file: its entries in `_by_sample`, and its copies in the store."""
        _by_name[name] = self

    @classmethod
    def write(cls, parts: Sequence[memoryview]) -> OwnFile:
        """Write the parts to a new file. Raises OSError if shared memory is full."""
        file = cls(shared_files.write_new(parts), shared_files.size_of(parts))
        weakref.finalize(file, _remove_in, os.getpid(), file.name)
        return file

    def content(self) -> Content:
        """Return the content. Raises FileNotFoundError."""
        return shared_files.content_of(self.name)

    @cached_property
    def parts(self) -> list[memoryview]:
        """The parts, to be compared. They stay mapped, because mapping takes as long as comparing."""
        return self.content().parts

    @cached_property
    def hash(self) -> str:
        return digest("".join(map(digest, self.content().parts)).encode())

    @cached_property
    def sample(self) -> str:
        """The hash of some bytes. This is fast, and tells most contents apart."""
        return digest(b"".join(map(_sample_of, self.content().parts)))


class _InMemory(OwnFile):
    """A substitute for an `OwnFile` that keeps its parts in the memory of this process."""

    def __init__(self, parts: list[memoryview], is_for_store: bool) -> None:
        super().__init__(shared_files.new_name(), shared_files.size_of(parts))
        self.parts, self.is_for_store = parts, is_for_store

    def content(self) -> Content:
        return Content.of_parts(self.parts)


def _remove_in(pid: int, name: str) -> None:
    if os.getpid() == pid:  # and not in a fork, whose parent still needs the file
        sources.pop(name, None)
        shared_files.remove(name)


def named(name: str) -> OwnFile:
    """Return a file of this process. Raises FileNotFoundError."""
    if (file := _by_name.get(name)) is None:
        raise FileNotFoundError(name)
    return file


# --- finding equal parts ---


class _Candidate:
    """A part of a file."""

    def __init__(self, file: OwnFile, index: int) -> None:
        self.file, self.index = weakref.ref(file), index
        self._differed_at = 0
        self._equal_bytes = 0

    def equals(self, part: memoryview, file: OwnFile) -> bool:
        """Compare the bytes. This begins where the last difference was, because that usually remains."""
        own, size = file.parts[self.index], len(part)
        for at in (*range(self._differed_at, size, CHUNK_BYTES), *range(0, self._differed_at, CHUNK_BYTES)):
            # A copy and `startswith` take a tenth of the time of `==`.
            if not bytes(own[at : at + CHUNK_BYTES]).startswith(part[at : at + CHUNK_BYTES]):
                self._differed_at = at
                return False
        self._equal_bytes += size
        if self._equal_bytes >= HINT_BYTES:
            _suggest_sharing()
        return True


@cache
def _suggest_sharing() -> None:
    log.warning(
        "Many calls have the same large argument, and each compares all of it for changes. If it does not "
        'change, pass client.share(value), or an array from numpy.load(path, mmap_mode="r").'
    )


class _Candidates:
    """The latest parts that have the same size and sample."""

    def __init__(self) -> None:
        self._latest: list[_Candidate] = []

    def add(self, file: OwnFile, index: int) -> None:
        living = [each for each in self._latest if each.file() is not None]
        self._latest = [_Candidate(file, index), *living][:MAX_CANDIDATES]
        file.keeps.add(self)

    def find(self, part: memoryview) -> _Place | None:
        for each in self._latest:
            with contextlib.suppress(OSError):  # systemd removes shared memory at a logout
                if (file := each.file()) is not None and each.equals(part, file) and _exists(file):
                    return _Place(file, each.index)
        return None


class _Place(NamedTuple):
    file: OwnFile
    position: int


def _exists(file: OwnFile) -> bool:
    return file.is_for_store or shared_files.size(file.name) > 0


def _sample_of(part: memoryview) -> bytes:
    return part[:: len(part) // SAMPLE_BYTES | 1].tobytes()


def _candidates_for(part: memoryview, sharing: Sharing) -> _Candidates:
    return _by_sample.setdefault((sharing.for_store, len(part), _sample_of(part)), _Candidates())


# --- writing ---


class WrittenValue(NamedTuple):
    value: cb.Value
    files: list[OwnFile]
    """The files that the value names."""
    new_bytes: int
    """The size of those that were made for it."""


def write(obj: Any, sharing: Sharing, *, by_name: bool) -> WrittenValue | None:
    """Put an object into files; return None if it is small (see `keeps_small_pickles`) or memory is full.

    For `by_name` see `pickling`. Raises what pickling the object raises.
    """
    if not sharing.for_store and shared_files.folder() is None:
        return None
    parts = shared_files.parts_of(obj, by_name=by_name)
    if sum(map(len, parts)) < (STORED_BYTES if sharing.for_store else sharing.least_bytes):
        is_kept = keeps_small_pickles.get() and len(parts) == 1
        return WrittenValue(cb.Value(body=bytes(parts[0]), type=cb.DEFAULT), [], 0) if is_kept else None
    try:
        written = _write_with_earlier(parts, sharing) if sharing.reuses else _write_whole(parts, sharing)
    except OSError:
        return None
    if type(obj).__module__ == "numpy" and not (written.value.parts or sharing.for_store):
        with contextlib.suppress(TypeError, AttributeError):  # a view of bytes, or no array
            sources[written.value.shared] = weakref.ref(obj if obj.base is None else obj.base)
    return written


def of_body(body: memoryview, *, for_store: bool) -> OwnFile:
    """Return a file with raw bytes, such as an HTTP body. The bytes of `body` must never change."""
    if not for_store:
        with contextlib.suppress(OSError):  # shared memory is full
            return OwnFile.write([body])
    return _InMemory([body], is_for_store=True)


def _write_whole(parts: Sequence[memoryview], sharing: Sharing) -> WrittenValue:
    file = _new_file(parts, sharing)
    return WrittenValue(cb.Value(shared=file.name), [file], file.size)


def _new_file(parts: Sequence[memoryview], sharing: Sharing) -> OwnFile:
    if sharing.for_store:
        file: OwnFile = _InMemory([memoryview(bytes(part)) for part in parts], is_for_store=True)
    else:
        file = OwnFile.write(parts)
    file.is_reused = sharing.reuses and expects_reuse.get()
    for index, part in enumerate(parts):
        if sharing.reuses and len(part) >= LARGE_BYTES:
            _candidates_for(part, sharing).add(file, index)
    return file


def _write_with_earlier(parts: Sequence[memoryview], sharing: Sharing) -> WrittenValue:
    """Write only those parts that neither an earlier file nor the file of a memmap has."""
    large = [index for index, part in enumerate(parts) if len(part) >= LARGE_BYTES]
    ranges = {index: found for index in large if (found := arrays.range_of(parts[index]))}
    others = [index for index in large if index not in ranges]
    places = {index: place for index in others if (place := _earlier_place(parts[index], sharing))}
    if not places and not ranges:
        return _write_whole(parts, sharing)
    new = [index for index in others if index not in places]
    repeated = _minor_parts(parts, places)
    for index in ranges:
        places[index] = _Place(_InMemory([parts[index]], sharing.for_store), 0)
    for index in places.keys() - repeated:
        places[index].file.is_reused = True
    new_bytes = 0
    for group in filter(None, (new, repeated)):
        file = _new_file([parts[index] for index in group], sharing)
        places.update({index: _Place(file, position) for position, index in enumerate(group)})
        new_bytes += file.size

    value = cb.Value(shared=IN_PARTS)
    for index, part in enumerate(parts):
        if index not in places:
            value.parts.add(content=bytes(part))
            continue
        added = value.parts.add(file=places[index].file.name, index=places[index].position)
        if index in ranges:
            (path, identity), offset = ranges[index]
            added.range.MergeFrom(
                cb.FileRange(path=os.fsencode(path), identity=identity, offset=offset, size=len(part))
            )
    return WrittenValue(value, [*{place.file for place in places.values()}], new_bytes)


def _earlier_place(part: memoryview, sharing: Sharing) -> _Place | None:
    """Return where a file has the same bytes."""
    known, array = unchanged.get(), part.obj
    if known and (found := known.get(id(array))) and found[0]() is array:
        file, position = place = found[1]
        if file.is_for_store == sharing.for_store and len(file.parts[position]) == len(part):
            return place
    earlier = _candidates_for(part, sharing).find(part)
    if earlier and known is not None and len(known) < MAX_UNCHANGED and arrays.is_array(array):
        known[id(array)] = weakref.ref(array), earlier
    return earlier


def _minor_parts(parts: Sequence[memoryview], places: dict[int, _Place]) -> list[int]:
    """Return the parts that fill less than half of their files. They get a file of their own.

    Otherwise the rest of such a file would stay in memory for them, and would be sent with them.
    """
    used = Counter[OwnFile]()
    for place, size in {place: len(parts[index]) for index, place in places.items()}.items():
        used[place.file] += size
    return [index for index, place in places.items() if 2 * used[place.file] < place.file.size]


# --- reading ---


def assembled(value: cb.Value, content_of: Callable[[cb.Part], Content]) -> Content:
    """Assemble the content of a value from its `parts`, which may be in several files.

    `content_of` must return a new mapping of a part's file each time.
    """
    contents: dict[str, Content] = {}
    mappings: dict[arrays.File, memoryview] = {}
    taken: set[tuple[str, int]] = set()
    parts = []
    for part in value.parts:
        if not part.file:
            parts.append(memoryview(bytearray(part.content)))  # a function may change its arrays
        elif part.HasField("range") and (mapped := _mapped(part.range, mappings)) is not None:
            parts.append(mapped)
        else:
            # Two equal arrays must not share their memory.
            if part.file not in contents or (part.file, part.index) in taken:
                contents[part.file] = content_of(part)
            taken.add((part.file, part.index))
            parts.append(contents[part.file].parts[part.index])
    return Content.of_parts(parts)


def _mapped(place: cb.FileRange, mappings: dict[arrays.File, memoryview]) -> memoryview | None:
    """Return a range of the file of a memmap; None if this process does not see that file."""
    file = arrays.File(os.fsdecode(place.path), place.identity)
    with contextlib.suppress(OSError, ValueError):
        if file not in mappings:
            mappings[file] = memoryview(arrays.map_private(file))
        if len(part := mappings[file][place.offset : place.offset + place.size]) == place.size:
            return part
    return None


def content_in(value: cb.Value) -> Content:
    """Return the content of a value in files of this machine. Raises FileNotFoundError."""
    if value.parts:
        return assembled(value, lambda part: named(part.file).content())
    file = _by_name.get(value.shared)
    return shared_files.content_of(value.shared) if file is None else file.content()


def body_in(value: cb.Value) -> bytes:
    """Return the body of a value that is no pickle, from its file if it has one. Raises FileNotFoundError."""
    return shared_files.copy_of(content_in(value).parts) if value.shared else value.body
