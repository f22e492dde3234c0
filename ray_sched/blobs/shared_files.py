"""Passes large objects between processes of one machine in files of shared memory.

The writer sends the file's name to the reader. The reader maps the file copy-on-write: so an object uses the
file's memory until it is changed. `transfers` copies files between machines.

Writing to new memory takes several times as long as writing to used memory. So files that are no longer
needed are kept for a while as spare files, and written again. They have a folder of their own, and their
names have their sizes, so a writer finds one that fits. A process also keeps the mappings of the large files
that it writes, which saves half of that time. Readers lock their files, so that nobody writes to them.

Process ids repeat, and containers may share this memory. So each process has a mark that no other process
ever has. Its files begin with the mark, and it locks a file of that name while it lives.

A file starts with the sizes of its parts. The first part is the object's pickle, the others are the buffers
that pickle protocol 5 leaves out of it. Each part starts at a multiple of 64 bytes.
"""

from __future__ import annotations

import atexit
import contextlib
import io
import itertools
import mmap
import os
import struct
import sys
import threading
import time
import weakref
from builtins import open  # noqa: UP029 (a test with a local group may mock it)
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any, Final

with contextlib.suppress(ImportError):  # Windows has no `fcntl`, and no shared memory for these files
    import fcntl

from blake3 import blake3

from ray_sched.blobs.kept_mappings import kept_mappings
from ray_sched.blobs.shared_memory import shared_folder
from ray_sched.serialization import arrays, pickling, unpickling

LARGE_BYTES: Final = arrays.LARGE_BYTES
ALIGNMENT: Final = 64
COPIED_BYTES: Final = 1 << 20
SPARE: Final = ".spare"
SPARE_BYTES: Final = 1 << 29
"""How large all spare files together may be."""
MAX_SPARE: Final = 64
"""The most spare files. Each write and each removal lists them."""
SPARE_S: Final = 30.0
"""How long spare files are kept."""
MAX_OVERSIZE: Final = 2
"""A spare file fits if it has at most this many times the needed size."""
MAX_MAPPED: Final = 200
"""The most files that a process maps at once, because each counts as an open file."""
MAX_WRITABLE: Final = 16
"""The most files whose mappings a process keeps for writing."""
WRITABLE_BYTES: Final = 1 << 22
"""Smaller files are not mapped for writing."""
AHEAD_BYTES: Final = 1 << 24
FAULT_BYTES: Final = 1 << 16
"""How much of a file Linux maps when a page is missing."""
HEAD: Final = struct.Struct("=QQ")
"""The writer's note (any number), and the number of parts. The sizes of the parts follow."""
_numbers = itertools.count(1)
_own_mark = ("", -1)
"""This process's mark, and the file that it has locked. A fork has its parent's, until it needs its own."""
_marking = threading.Lock()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_marking.acquire, after_in_parent=_marking.release, after_in_child=_marking.release
    )
_mapped: weakref.WeakSet[mmap.mmap] = weakref.WeakSet()
_writable: OrderedDict[int, mmap.mmap] = OrderedDict()
"""Mappings for writing, by inode."""


@lru_cache(maxsize=1)
def folder() -> Path | None:
    """Return the folder of these files, or None if there is no shared memory.

    Removes the files of dead processes.
    """
    above = shared_folder()
    if above is None:
        return None
    path = above / "values"
    try:
        path.mkdir(mode=0o700, exist_ok=True)
        Path(_spare_folder(path)).mkdir(mode=0o700, exist_ok=True)
    except OSError:
        return None
    _remove_abandoned(path, _all_files(path))
    return path


def _spare_folder(path: Path | None) -> str:
    return f"{path}-spare" if path else ""


def _all_files(path: Path) -> list[Path]:
    return [*path.glob("*"), *Path(_spare_folder(path)).glob("*")]


def remove_abandoned(other_folder: str = "") -> None:
    """Remove the files that dead processes have left in shared memory.

    With `other_folder`, remove their unfinished files (see `new_file`) from that folder instead.
    """
    if (path := folder()) is not None:
        _remove_abandoned(path, Path(other_folder).glob(".*-*-*") if other_folder else _all_files(path))


def _remove_abandoned(path: Path, candidates: Iterable[Path]) -> None:
    files: dict[str, list[Path]] = {}
    for file in candidates:
        files.setdefault("-".join(file.name.lstrip(".").split("-")[:2]), []).append(file)
    for mark, of_process in files.items():
        if not _is_alive(path, mark):
            for file in of_process:
                file.unlink(missing_ok=True)


def _is_alive(path: Path, mark: str) -> bool:
    """Return whether the process with this mark lives. If not, remove the file that it had locked."""
    try:
        with open(path / f".{mark}", "rb", buffering=0) as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            # Remove it while it is locked, because its process may just have created it.
            (path / f".{mark}").unlink(missing_ok=True)
    except FileNotFoundError:  # the mark was removed, and its process has not made it again yet
        return Path("/proc", mark.partition("-")[0]).exists()
    except BlockingIOError:
        return True
    return False


def new_name() -> str:
    """Return a name that no file ever had. Make the folder and the mark again if they were removed."""
    global _own_mark
    with _marking:
        mark, locked = _own_mark
        if not mark.startswith(f"{os.getpid()}-"):
            mark, locked = f"{os.getpid()}-{os.urandom(8).hex()}", -1
        if not os.path.exists(f"{folder()}/.{mark}"):  # systemd removes shared memory at a logout
            if locked >= 0:
                os.close(locked)
            folder.cache_clear()
            path = folder()
            _own_mark = mark, -1 if path is None else _lock(f"{path}/.{mark}")
    return f"{mark}-{next(_numbers)}"


def _lock(path: str) -> int:
    """Create a file, and lock it as long as it is open. Returns -1 if memory is full."""
    try:
        while True:
            file = os.open(path, os.O_CREAT | os.O_RDONLY | os.O_CLOEXEC, 0o600)
            fcntl.flock(file, fcntl.LOCK_SH)
            if os.fstat(file).st_nlink:
                return file
            os.close(file)  # `_is_alive` has removed it
    except OSError:
        return -1


def write_new(parts: Sequence[memoryview]) -> str:
    """Write a new file, which has to be removed with `remove`, and return its name. Raises OSError."""
    with new_file(reuses=spares_for(size_of(parts))) as (file, name):
        write_parts(file, parts)
    return name


def parts_of(obj: Any, *, by_name: bool) -> list[memoryview]:
    """Return an object's pickle, and its large buffers. Raises what pickling the object raises."""
    buffers: list[memoryview] = []
    body = pickling.dumps(obj, 5, buffers, by_name=by_name)
    return [memoryview(body), *buffers]


@contextlib.contextmanager
def new_file(path: str = "", *, reuses: Iterable[str] = ()) -> Iterator[tuple[int, str]]:
    """Create a file atomically. Yield its descriptor for writing, and a new unique name.

    When the block ends, the file appears under that name, or at `path` if that is given. To reuse memory, the
    first file in `reuses` that no process reads is overwritten.
    """
    name = new_name()
    path = path or _path(name)
    draft = f"{os.path.dirname(path)}/.{name}"
    try:
        file = _take_any(reuses, draft)
        file = file or os.open(draft, os.O_CREAT | os.O_EXCL | os.O_WRONLY | os.O_CLOEXEC, 0o600)
        try:
            yield file, name
        finally:
            os.close(file)
        os.rename(draft, path)
    except BaseException:
        Path(draft).unlink(missing_ok=True)
        raise


def trim(file: int, size: int) -> None:
    """Shorten a former spare file that is far larger than its new content."""
    if os.fstat(file).st_size > MAX_OVERSIZE * size:
        os.ftruncate(file, size)


def write_parts(file: int, parts: Sequence[memoryview], note: int = 0) -> None:
    write_pieces(file, [[part] for part in parts], note)


def write_pieces(file: int, parts: Sequence[Sequence[memoryview]], note: int = 0) -> None:
    """Write parts that each consist of several pieces."""
    sizes = [sum(piece.nbytes for piece in part) for part in parts]
    starts = _starts(sizes)
    memory = _writable_memory(file, starts[-1] + sizes[-1])
    os.pwrite(file, _head(sizes, note), 0)
    for part, start in zip(parts, starts, strict=True):
        at = start
        for piece in part:
            if memory is None:
                write_at(file, piece, at)
            elif piece.nbytes < WRITABLE_BYTES:
                memory[at : at + piece.nbytes] = piece
            else:
                _copy(piece, memory, at)
            at += piece.nbytes


def write_at(file: int, content: memoryview, start: int) -> None:
    """Write all of `content` at a position. One system call may take only some of it."""
    written = 0
    while written < content.nbytes:
        written += os.pwrite(file, content[written:], start + written)


def joined(parts: Sequence[memoryview]) -> bytes:
    """Return what `write_parts` would write."""
    return bytes(_Joined(parts))


def copy_of(parts: Iterable[memoryview]) -> bytes:
    """Return the bytes of all parts. Other threads can run after each `COPIED_BYTES`."""
    copy = io.BytesIO()
    for part in parts:
        for start in range(0, len(part), COPIED_BYTES):
            copy.write(part[start : start + COPIED_BYTES])
    return copy.getvalue()


class _Joined:
    """The bytes of a file with these parts. Only the slices that are read are copied."""

    def __init__(self, parts: Sequence[memoryview]) -> None:
        sizes = [part.nbytes for part in parts]
        self._pieces = [memoryview(_head(sizes, 0))]
        self._size = len(self._pieces[0])
        for part, start in zip(parts, _starts(sizes), strict=True):
            self._pieces += [memoryview(bytes(start - self._size)), part]
            self._size = start + part.nbytes

    def __len__(self) -> int:
        return self._size

    def __bytes__(self) -> bytes:
        return copy_of(self._pieces)

    def __getitem__(self, wanted: slice) -> bytes:
        found, at = [], 0
        for piece in self._pieces:
            found.append(piece[max(0, wanted.start - at) : max(0, wanted.stop - at)])
            at += len(piece)
        return b"".join(found)


def _head(sizes: Sequence[int], note: int) -> bytes:
    return HEAD.pack(note, len(sizes)) + struct.pack(f"={len(sizes)}Q", *sizes)


def _copy(part: memoryview, memory: mmap.mmap, at: int) -> None:
    """Copy with two threads, because one does not reach the memory's speed. NumPy releases the GIL."""
    numpy = sys.modules["numpy"]
    source = numpy.frombuffer(part, "u1")
    target = numpy.frombuffer(memory, "u1", part.nbytes, at)
    half = part.nbytes // 2
    other = threading.Thread(target=numpy.copyto, args=(target[half:], source[half:]))
    other.start()
    numpy.copyto(target[:half], source[:half])
    other.join()


def _writable_memory(file: int, size: int) -> mmap.mmap | None:
    """Return the mapping of a large spare file; None for files that are small, or that have to grow."""
    status = os.fstat(file)
    if "numpy" not in sys.modules or size < WRITABLE_BYTES or size > status.st_size:
        return None
    memory = _writable.pop(status.st_ino, None)
    if memory is None or len(memory) < size:
        memory = mmap.mmap(file, 0, flags=mmap.MAP_SHARED | mmap.MAP_POPULATE)
    _writable[status.st_ino] = memory
    if len(_writable) > MAX_WRITABLE:
        _writable.popitem(last=False)
    return memory


def _take_any(spares: Iterable[str], path: str) -> int:
    """Move one of these files that nobody reads to this path, and open it; returns 0 if there is none."""
    for spare in spares:
        with contextlib.suppress(OSError):
            return _take(spare, path)
    return 0


def _take(spare: str, path: str) -> int:
    """Move this spare file, and open it. Raises OSError if somebody reads it, or has taken it."""
    file = os.open(spare, os.O_RDWR | os.O_CLOEXEC)
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        os.rename(spare, path)
        fcntl.flock(file, fcntl.LOCK_UN)  # a mapping would keep the lock
    except OSError:
        os.close(file)
        raise
    return file


def files_in(path: str | Path | None) -> list[os.DirEntry[str]]:
    """Return the files of a folder in shared memory; none if there is no such folder."""
    try:
        return [*os.scandir(path)] if path else []
    except FileNotFoundError:
        return []


def _spare_files() -> list[os.DirEntry[str]]:
    return [file for file in files_in(_spare_folder(folder())) if file.name.endswith(SPARE)]


def _preferred_spares() -> list[os.DirEntry[str]]:
    """Return the spare files. Those mapped by this process come first."""
    return sorted(_spare_files(), key=lambda file: (file.inode() not in _writable, file.name))


def _spare_size(spare: os.DirEntry[str]) -> int:
    number = spare.name.removesuffix(SPARE).rpartition(".")[2]
    return int(number) if number.isdecimal() else 0


def spares_for(size: int) -> list[str]:
    """Return the paths of all spare files: first those that fit this size, and then the nearest ones."""

    def misfit(spare: os.DirEntry[str]) -> int:
        own = _spare_size(spare)
        return 0 if size <= own <= MAX_OVERSIZE * size else abs(own - size)

    return [spare.path for spare in sorted(_preferred_spares(), key=misfit)]


def _discard(spare: str) -> None:
    """Remove a spare file, even if somebody reads it. Objects that were read from it stay valid."""
    _free(spare)
    with contextlib.suppress(FileNotFoundError):
        os.unlink(spare)


def _free(spare: str) -> None:
    """Remove a spare file, unless somebody reads it or has taken it."""
    with contextlib.suppress(OSError):
        path = f"{spare}-"
        file = _take(spare, path)
        os.ftruncate(file, 0)  # because its writer may still have the mapping
        os.close(file)
        os.unlink(path)


def only_part_of(buffer: memoryview) -> arrays.File | None:
    """Return the file that has this buffer as its only part, if there is one."""
    mapping = arrays.mapping_of(buffer)
    if mapping is None or mapping.is_programs or len(mapping) != ALIGNMENT + buffer.nbytes:
        return None
    return mapping.file


def open_again(file: arrays.File) -> int:
    """Open a file for reading. Nobody reuses it while the descriptor, or a mapping of it, exists.

    Raises OSError if the file is gone.
    """
    descriptor = arrays.open_same(file, os.O_RDONLY)
    try:
        _lock_against_reuse(descriptor, file.path)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def _lock_against_reuse(file: int, path: str) -> os.stat_result:
    """Take a reader's lock, and return the file's status. Raises FileNotFoundError if the file is gone."""
    fcntl.flock(file, fcntl.LOCK_SH)  # a mapping keeps the lock as long as it exists
    status = os.fstat(file)
    if os.stat(path).st_ino != status.st_ino:  # before the lock, it could become a spare file
        raise FileNotFoundError(path)
    return status


def map_again(mapping: arrays.PrivateMapping) -> memoryview:
    """Return another private mapping of the same file. Raises OSError if the file is gone."""
    if mapping.is_programs:
        return memoryview(arrays.map_private(mapping.file))
    return _mapped_file(arrays.open_same(mapping.file, os.O_RDONLY), mapping.file.path)


class Content:
    """The content of a file, given by its path or as its bytes.

    Raises FileNotFoundError, and ValueError if the file has another format.
    """

    def __init__(self, source: str | bytearray | mmap.mmap) -> None:
        if isinstance(source, str):
            content = _mapped_file(os.open(source, os.O_RDONLY | os.O_CLOEXEC), source)
        else:
            content = memoryview(source)
        self.path = source if isinstance(source, str) else ""
        self.note, count = HEAD.unpack_from(content)
        sizes = struct.unpack_from(f"={count}Q", content, HEAD.size)
        starts = _starts(sizes)
        self.parts = [content[start : start + size] for start, size in zip(starts, sizes, strict=True)]
        self.whole: Any = content[: starts[-1] + sizes[-1]]
        """All bytes of the object. The file may be longer, if it was a spare file."""

    @classmethod
    def of_parts(cls, parts: list[memoryview], note: int = 0) -> Content:
        """Wrap parts without copying them. The result's `whole` supports only `len`, slices and `bytes`."""
        content = cls.__new__(cls)
        content.note, content.parts, content.whole = note, parts, _Joined(parts)
        content.path = ""
        return content

    def load(self) -> Any:
        """Return the object. Raises what unpickling raises."""
        body, *buffers = self.parts
        return unpickling.load(body, buffers)

    def map_ahead(self) -> None:
        """Let another thread touch the pages of large arrays. That saves their reader a sixth of its time."""
        large = [part for part in self.parts[1:] if part.nbytes >= AHEAD_BYTES]
        if large and (numpy := sys.modules.get("numpy")) is not None:
            pages = [numpy.frombuffer(part, "u1")[::FAULT_BYTES] for part in large]
            threading.Thread(target=lambda: [each.max() for each in pages], name="pages", daemon=True).start()


def _mapped_file(file: int, path: str) -> memoryview:
    """Return the content of an open file, and close the file."""
    try:
        status = _lock_against_reuse(file, path)
        if len(_mapped) >= MAX_MAPPED:
            content = bytearray(status.st_size)
            with open(file, "rb", closefd=False) as reader:
                reader.readinto(content)
            return memoryview(content)
        named = arrays.File(path, arrays.identity_of(status))
        if kept_mappings.takes(status.st_size):
            _mapped.add(locking := mmap.mmap(file, 1, access=mmap.ACCESS_READ))
            return kept_mappings.lend(named, status.st_size, file, locking)
        mapped = arrays.PrivateMapping(file, 0, access=mmap.ACCESS_COPY)
    finally:
        os.close(file)
    mapped.file = named
    _mapped.add(mapped)
    return memoryview(mapped)


def content_of(name: str) -> Content:
    """Return the content of a file. Raises FileNotFoundError, for example on another machine."""
    return Content(_path(name))


def is_read(path: str) -> bool:
    """Return whether a process has mapped a file."""
    try:
        with contextlib.suppress(FileNotFoundError), open(path, "rb", buffering=0) as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    return False


def digest(*pieces: bytes | memoryview) -> str:
    """Return the BLAKE3 hash of a large content. SHA-256 would take longer than sending the content."""
    # The threads end with the call. The pool of `blake3.AUTO` would stay, and not survive a fork.
    hasher = blake3(max_threads=2 if max(map(len, pieces)) >= WRITABLE_BYTES else 1)
    for piece in pieces:
        hasher.update(piece)
    return hasher.hexdigest(16)


def size(name: str) -> int:
    """Return the size of a file in bytes. Raises FileNotFoundError."""
    return os.stat(_path(name)).st_size


def link(name: str, path: str) -> None:
    """Give a file a second name, which `make_spare` removes. Raises OSError."""
    os.link(source := _path(name), path)
    if not os.path.exists(source):  # `remove` may have missed the link, and made it a spare file
        os.unlink(path)
        raise FileNotFoundError(source)


def remove(name: str) -> None:
    """Remove a file; for a while it is a spare file. Objects that were read from it stay valid."""
    with contextlib.suppress(FileNotFoundError):
        _rename_to_spare(_path(name), name)


def make_spare(path: str) -> None:
    """Turn a file in another folder of shared memory into a spare file. Raises OSError."""
    _rename_to_spare(path, new_name())


def _rename_to_spare(path: str, name: str) -> None:
    """Turn a file into a spare file. If it has other hard links, only remove this link."""
    hidden = _path(f"{name}-")
    os.rename(path, hidden)  # first, so that no `link` succeeds after the count
    status = os.stat(hidden)
    if status.st_nlink > 1:
        os.unlink(hidden)
        return
    os.rename(hidden, f"{_spare_folder(folder())}/{name}.{status.st_size}{SPARE}")
    if len(spares := _spare_files()) > MAX_SPARE:
        for smallest in sorted(spares, key=_spare_size)[:-MAX_SPARE]:
            _discard(smallest.path)


def free_spare() -> None:
    """Remove all spare files that nobody reads."""
    for spare in _spare_files():
        _free(spare.path)


def remove_spare() -> None:
    """Remove old spare files, and those that are too many. Executors call this periodically."""
    spares = _preferred_spares()
    if _writable:
        for removed in _writable.keys() - {file.inode() for file in (*spares, *files_in(folder()))}:
            _writable.pop(removed, None)  # the mapping would keep its memory
    now, kept = time.time(), 0
    for spare in spares:
        with contextlib.suppress(FileNotFoundError):
            status = os.stat(spare.path)
            kept += status.st_size
            # Renaming sets this time. Writing to a mapping sets none.
            if now - status.st_ctime > SPARE_S or kept > SPARE_BYTES:
                _free(spare.path)


@atexit.register
def remove_own() -> None:
    """Remove this process's remaining files at exit, after the finalizers of all `OwnFile` objects."""
    mark, _ = _own_mark
    if not mark.startswith(f"{os.getpid()}-"):
        return
    for spare in _spare_files():
        if spare.name.startswith(f"{mark}-"):
            _discard(spare.path)
    Path(f"{folder()}/.{mark}").unlink(missing_ok=True)


def _path(name: str) -> str:
    """Return a file's path. Raises FileNotFoundError for names that `new_name` does not return."""
    path = folder()
    if path is None or "/" in name or name.startswith("."):
        raise FileNotFoundError(name)
    return f"{path}/{name}"


def size_of(parts: Sequence[memoryview]) -> int:
    """Return the size of a file with these parts."""
    sizes = [part.nbytes for part in parts]
    return _starts(sizes)[-1] + sizes[-1]


def _starts(sizes: Sequence[int]) -> list[int]:
    """Return where the parts start."""
    starts, end = [], HEAD.size + 8 * len(sizes)
    for size in sizes:
        starts.append(-(-end // ALIGNMENT) * ALIGNMENT)
        end = starts[-1] + size
    return starts
