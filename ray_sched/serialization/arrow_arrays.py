"""Reads the arrays of Cloudburst clients, which `pyarrow.serialize` has written.

pyarrow no longer has that function, but it can still read the parts of its format:

1. 16 bytes of counts. The third 32-bit word is the number of arrays.
2. A stream of one record batch, which describes the object. It is a tree of unions, whose fields are named
   after the numbers of Python's types. An object of another type is a dictionary: `_pytype_` and `data`.
3. Each array as a tensor, from the next multiple of 64 bytes on.

Cloudburst itself asks for pyarrow 0.14. That version has the number of arrays in the second word, and its
numbers of types are lower by one. Its arrays of objects cannot be read.
"""

from __future__ import annotations

import collections
import datetime
import itertools
import struct
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from ray_sched.errors import BadMessageError
from ray_sched.serialization import unpickling

COUNTS: Final = struct.Struct("<4I")
ALIGNMENT: Final = 64
_TIME, _LIST, _DICT, _TUPLE, _SET, _ARRAY = 9, 10, 11, 12, 13, 15
"""The numbers of types. Those below `_TIME` are None, numbers, bytes and text."""
_ARRAYS: Final = ("np.array", "np.matrix")
_CONTAINERS: Final[dict[int, Callable[[list[Any]], Any]]] = {_LIST: list, _TUPLE: tuple, _SET: set}
_FROM_DATA: Final[dict[str, Callable[[Any], Any]]] = {
    "int": int,  # it has more than 64 bits
    "collections.deque": collections.deque,
    "collections.OrderedDict": lambda data: collections.OrderedDict(zip(*data, strict=True)),
    "collections.Counter": lambda data: collections.Counter(dict(zip(*data, strict=True))),
    "collections.defaultdict": lambda data: collections.defaultdict(data[2], zip(*data[:2], strict=True)),
}


class _Context(NamedTuple):
    arrays: Sequence[Any]
    shift: int
    """What has to be added to the numbers of types."""


def read_array(body: bytes | memoryview) -> Any:
    """Return the NumPy array. It uses the memory of `body` if that is writable.

    Raises BadMessageError for a data frame, and if pyarrow is missing.
    """
    try:
        import numpy as np
        import pyarrow as pa
    except ImportError as error:
        raise BadMessageError(
            'an array from a Cloudburst client requires pyarrow: pip install "ray-sched[arrays]" where it '
            "is read"
        ) from error
    try:
        reader = pa.BufferReader(pa.py_buffer(body))
        reader.seek(COUNTS.size)
        tree = pa.ipc.open_stream(reader).read_next_batch()["list"]
        tree.validate()
        _, of_old_version, count, _ = COUNTS.unpack_from(body)
        shift = int(bool(of_old_version))
        if (kind := _type_in(tree, shift)) not in _ARRAYS:
            raise _unreadable(kind)
        arrays = []
        for _ in range(of_old_version or count):
            reader.seek(-(-reader.tell() // ALIGNMENT) * ALIGNMENT)
            arrays.append(_writable(pa.ipc.read_tensor(reader).to_numpy(), np.frombuffer(body, "u1")))
        (array,) = _objects(tree, _Context(arrays, shift))
    except BadMessageError:
        raise
    except Exception as error:  # the tree may have any shape, and pickles in it
        raise BadMessageError(
            f"{len(body)} bytes are not a valid array from a Cloudburst client: {error}"
        ) from error
    return array


def _writable(array: Any, memory: Any) -> Any:
    """Return an array that can be changed: a view of `memory` if possible, and else a copy."""
    import numpy as np

    offset = array.ctypes.data - memory.ctypes.data
    if memory.flags.writeable and array.flags.aligned and 0 <= offset < len(memory):
        return np.ndarray(array.shape, array.dtype, memory, offset, array.strides)
    return np.array(array)


def _type_in(tree: Any, shift: int) -> str:
    """Return the type of the whole object, without reading its parts."""
    (field,) = [int(field.name) + shift for field in tree.type if field.name != "0"]
    if field != _DICT:
        return "np.array" if field == _ARRAY else "object"
    return next((str(item[1].as_py()) for item in tree[0].value if item[0].as_py() == "_pytype_"), "dict")


def _objects(union: Any, context: _Context) -> list[Any]:
    """Return the objects in one level of the tree."""
    if not len(union):  # it has no buffers, and pyarrow ends the process if they are read
        return []
    fields = {
        code: _field(int(field.name) + context.shift, union.field(index), context)
        for index, (code, field) in enumerate(zip(union.type.type_codes, union.type, strict=True))
    }
    places = zip(union.type_codes.to_pylist(), union.offsets.to_pylist(), strict=True)
    return [fields[code][offset] for code, offset in places]


def _field(kind: int, field: Any, context: _Context) -> list[Any]:
    """Return the objects of one type in a level of the tree."""
    if kind < _TIME or not len(field):
        return list(field.to_pylist())
    if kind == _TIME:
        epoch = datetime.datetime(1970, 1, 1)
        return [epoch + datetime.timedelta(microseconds=each) for each in field.view("int64").to_pylist()]
    if kind == _ARRAY:
        return [context.arrays[number] for number in field.to_pylist()]
    if kind == _DICT:
        keys, values = (_objects(field.values.field(index), context) for index in (0, 1))
        items: list[Any] = [*zip(keys, values, strict=True)]
    elif kind in _CONTAINERS:
        items = _objects(field.values, context)
    else:
        raise _unreadable("Arrow buffer or tensor")
    make = _CONTAINERS.get(kind, _from_items)
    return [make(items[start:end]) for start, end in itertools.pairwise(field.offsets.to_pylist())]


def _from_items(items: list[Any]) -> Any:
    """Return a dictionary, or the object that it describes."""
    import numpy as np

    fields = dict(items)
    if "_pytype_" not in fields:
        return fields
    kind, data = fields["_pytype_"], fields.get("data")
    if fields.get("pickle"):
        return unpickling.load(fields["data"])
    if kind in _ARRAYS:
        content, description = fields["data"]
        dtype = np.lib.format.descr_to_dtype(description)
        array = np.array(content, dtype) if dtype.hasobject else content.view(dtype)
        return array if kind == "np.array" else array.view(np.matrix)
    if kind not in _FROM_DATA:
        raise _unreadable(kind)
    return _FROM_DATA[kind](data)


def _unreadable(kind: str) -> BadMessageError:
    return BadMessageError(
        f"a {kind} from a Cloudburst client cannot be deserialized: send it pickled, as DEFAULT"
    )
