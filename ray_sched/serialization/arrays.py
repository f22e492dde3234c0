"""Pickles NumPy's arrays.

Large arrays become buffers beside the pickle, so that their readers can map them. An array whose memory is a
file, a `numpy.memmap` or a view of one, depends on how the file was opened:

| the array | its pickle |
| --- | --- |
| writes to the file | names the file. A reader that does not see that file refuses it. |
| is read-only | has a buffer, for which `range_of` names the file. Readers may map that instead. |
| is copy-on-write | has a buffer |

Only processes of one kernel see the same file. Over a network, machines write whole pages back, so one would
overwrite the rows of another.
"""

from __future__ import annotations

import contextlib
import functools
import mmap
import os
import pickle
import sys
from builtins import open  # noqa: UP029 (a test with a local group may mock it)
from collections.abc import Callable
from contextvars import ContextVar
from pathlib import Path
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary, WeakValueDictionary

from ray_sched.errors import BadMessageError

LARGE_BYTES: Final = 1 << 16
"""Smaller buffers stay in the pickle, and smaller objects in the message."""
MAP_NORESERVE: Final = getattr(mmap, "MAP_NORESERVE", 0x4000)
"""Without this flag, Linux refuses a private mapping that is larger than its memory."""
GAP_BYTES: Final = 1 << 16
"""Picklers write bytes of this size outside of their frames, so other opcodes can take their place."""
GAP_MARK: Final = os.urandom(16)
_DELETED: Final = " (deleted)"
_CLASS_NAMES: Final = frozenset({"ndarray", "memmap", "recarray", "matrix", "MaskedArray"})


class File(NamedTuple):
    path: str
    identity: str
    """The kernel, the device and the inode; empty if the file has no path any more."""


class PrivateMapping(mmap.mmap):
    """A whole file, copy-on-write."""

    file: File
    is_programs = False
    """True for the file of a memmap, and False for a file of `shared_files`."""


in_arguments: Final = ContextVar("in_arguments", default=False)
"""True while arguments are pickled. In results and stored values, a memmap is only its values."""
_files: Final[WeakKeyDictionary[mmap.mmap, File]] = WeakKeyDictionary()
# Each mapping counts as an open file, so the views of a file share one.
_for_pickles: Final[WeakValueDictionary[File, PrivateMapping]] = WeakValueDictionary()
_for_writing: Final[WeakValueDictionary[File, Any]] = WeakValueDictionary()


def classes() -> tuple[type, ...]:
    """Return the classes `ndarray` and `memmap`, if NumPy is imported."""
    numpy: Any = sys.modules.get("numpy")
    return (numpy.ndarray, numpy.memmap) if hasattr(numpy, "memmap") else ()


def is_array(obj: Any) -> bool:
    """Return whether an object is an array or a memmap, without Python objects."""
    return type(obj) in classes() and not obj.dtype.hasobject


def reduce(array: Any, protocol: int, keeps_files: bool) -> Any:
    """Reduce an array for a pickler. Without `keeps_files`, a memmap is only its values.

    Raises BadMessageError for a writable memmap whose file has no path.
    """
    numpy = sys.modules["numpy"]
    whole = _memmap_below(array) if keeps_files and array.size else None
    if whole is not None and writes_to_file(array):
        return _reduce_writable(array, whole)
    is_large, is_contiguous = array.nbytes >= LARGE_BYTES, array.flags.forc
    if not (array.dtype.isnative or array.dtype.hasobject) and (protocol < 5 or not is_contiguous):
        # NumPy would load it with the machine's byte order, and so with another dtype.
        return numpy.ndarray.view, (array.view(array.dtype.newbyteorder("=")), array.dtype)
    if protocol < 5:
        return NotImplemented
    if type(array) is numpy.memmap:  # NumPy gives no subclass a buffer
        return numpy.ndarray.view, (numpy.asarray(array), numpy.memmap)
    if whole is not None and is_large and is_contiguous:
        with contextlib.suppress(OSError, ValueError):  # the file is gone, so its values travel
            return _reduce_read_only(array, whole)
    if is_large and not is_contiguous and not array.dtype.hasobject:  # NumPy would put it into the pickle
        return array.copy().__reduce_ex__(protocol)
    if not array.flags.writeable:  # only protocol 5 would keep it read-only
        return array.copy("K").__reduce_ex__(protocol)
    return NotImplemented


def is_large(obj: Any) -> bool:
    """Return whether an object is a large plain array, without Python objects."""
    return is_array(obj) and obj.nbytes >= LARGE_BYTES and type(obj) is classes()[0]


def reduce_to_gap(array: Any, on_buffer: Callable[[pickle.PickleBuffer], Any]) -> Any:
    """Reduce a large array for protocol 4, with a *gap* in place of its bytes: see `stored_form.py`."""
    order = "F" if array.flags.fnc else "C"
    on_buffer(pickle.PickleBuffer(array.ravel(order).view("u1")))
    return type(array), (array.shape, array.dtype, GAP_MARK.ljust(GAP_BYTES), 0, None, order)


def reduce_view(obj: Any) -> Any:
    """Reduce a record array, a matrix or a masked array around its plain array, which names the file."""
    numpy = sys.modules["numpy"]
    kind: Any = type(obj)
    if kind in (numpy.recarray, numpy.matrix):
        return numpy.ndarray.view, (numpy.asarray(obj), kind)
    masked = functools.partial(kind, mask=obj.mask, fill_value=obj.fill_value, hard_mask=obj.hardmask)
    return masked, (numpy.asarray(obj),)


def writes_to_file(obj: Any) -> bool:
    """Return whether an object is an array of one of NumPy's own classes whose changes go to a file."""
    kind = type(obj)
    if kind.__name__ not in _CLASS_NAMES or str(kind.__module__).partition(".")[0] != "numpy":
        return False
    return bool(obj.flags.writeable) and _memmap_below(obj) is not None


def _memmap_below(array: Any) -> Any:
    """Return the memmap that has mapped an array's memory; None if there is none, or it is copy-on-write."""
    while (base := _base_of(array)) is not None:
        if type(base) is mmap.mmap:
            return array if getattr(array, "mode", None) in ("r", "r+", "w+") else None
        array = base
    return None


def _base_of(owner: Any) -> Any:
    return owner.obj if type(owner) is memoryview else getattr(owner, "base", None)


def _address_of(buffer: Any) -> int:
    numpy = sys.modules["numpy"]
    array = buffer if isinstance(buffer, numpy.ndarray) else numpy.frombuffer(buffer, "u1")
    return int(array.ctypes.data)


def _offset_in_file(array: Any, whole: Any) -> int:
    return int(whole.offset) + _address_of(array) - _address_of(whole)


# --- files ---


@functools.cache
def _kernel() -> str:
    with contextlib.suppress(OSError):
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return os.urandom(8).hex()  # no executor runs here


def identity_of(status: os.stat_result) -> str:
    return f"{_kernel()}/{status.st_dev}/{status.st_ino}"


def _file_of(whole: Any) -> File:
    """Return the file of a memmap. Its own `filename` may be missing, or belong to another file by now."""
    if (file := _files.get(whole.base)) is None:
        path = _path_at(_address_of(whole)) or str(whole.filename)
        try:
            file = File(path, identity_of(os.stat(path)))
        except OSError:
            file = File(path.removesuffix(_DELETED), "")
        _files[whole.base] = file
    return file


def _path_at(address: int) -> str:
    """Return the path of the file that is mapped at an address; "" if the system does not tell."""
    with contextlib.suppress(OSError), open("/proc/self/maps", "rb") as lines:
        for line in lines:
            start, _, end = line.partition(b" ")[0].partition(b"-")
            if int(start, 16) <= address < int(end, 16):
                return os.fsdecode(line.split(maxsplit=5)[-1].rstrip(b"\n"))
    return ""


def open_same(file: File, flags: int) -> int:
    """Return a descriptor. Raises OSError, also if the path leads to another file here."""
    descriptor = os.open(file.path, flags | os.O_CLOEXEC | os.O_NONBLOCK)
    if identity_of(os.fstat(descriptor)) != file.identity:
        os.close(descriptor)
        raise FileNotFoundError("the path refers to a different file")
    return descriptor


def map_private(file: File) -> PrivateMapping:
    """Map the file of a memmap copy-on-write. Raises OSError, and ValueError if the file is empty."""
    if sys.platform != "linux":
        raise FileNotFoundError("executors do not run on this platform")
    with open(open_same(file, os.O_RDONLY), "rb", buffering=0) as opened:
        mapping = PrivateMapping(opened.fileno(), 0, flags=mmap.MAP_PRIVATE | MAP_NORESERVE)
    mapping.file, mapping.is_programs = file, True
    return mapping


def mapping_of(owner: Any) -> PrivateMapping | None:
    """Return the private mapping in which a buffer or an array lies, if there is one."""
    while owner is not None and type(owner) is not PrivateMapping:
        owner = _base_of(owner)
    return owner


def offset_in(mapping: PrivateMapping, buffer: Any) -> int:
    return _address_of(buffer) - _address_of(mapping)


# --- read-only ---


def _reduce_read_only(array: Any, whole: Any) -> Any:
    """Use a second mapping as the buffer. It is writable, so the reader may change its array."""
    file, start = _file_of(whole), _offset_in_file(array, whole)
    end = start + array.nbytes
    if (mapping := _for_pickles.get(file)) is None or len(mapping) < end:
        mapping = _for_pickles[file] = map_private(file)
    if len(mapping) < end:
        raise ValueError("the file was truncated")
    buffer = pickle.PickleBuffer(memoryview(mapping)[start:end])
    return type(array), (array.shape, array.dtype, buffer, 0, array.strides)


def range_of(buffer: memoryview) -> tuple[File, int] | None:
    """Return the file and the offset of a buffer that `reduce` has made for a read-only memmap."""
    mapping = mapping_of(buffer)
    if mapping is None or not mapping.is_programs or _for_pickles.get(mapping.file) is not mapping:
        return None
    return mapping.file, offset_in(mapping, buffer)


# --- writable ---


def _reduce_writable(array: Any, whole: Any) -> Any:
    file = _file_of(whole)
    if not file.identity:
        raise BadMessageError(
            f"the file of a writable memmap, {file.path}, was removed, so executors cannot write to it: "
            "keep the file, or pass numpy.array(memmap), which is a copy"
        )
    layout = array.shape, array.dtype, _offset_in_file(array, whole), array.strides
    return _open_writable, (*file, int(whole.offset) + whole.nbytes, type(array), *layout)


def _open_writable(
    path: str, identity: str, size: int, kind: type, shape: Any, dtype: Any, offset: int, strides: Any
) -> Any:
    """Return an array that writes to a file. Stored jobs name this function."""
    import numpy

    file = File(path, identity)
    whole: Any
    try:
        with open(open_same(file, os.O_RDWR), "r+b") as opened:
            if (whole := _for_writing.get(file)) is None or len(whole) < size:
                whole = _for_writing[file] = numpy.memmap(opened, "u1", "r+")
    except (OSError, ValueError) as error:
        raise BadMessageError(
            f"this executor cannot access the file {path} of a writable memmap ({error}), so writes would be "
            'lost: use executors on the machine of the file, open it with mode="r", or return the values'
        ) from None
    whole.filename = path
    array: Any = numpy.ndarray.__new__(kind, shape, dtype, whole, offset, strides)
    if kind is numpy.memmap:
        array.__array_finalize__(whole)
        array.offset = offset
    return array
