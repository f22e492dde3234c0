"""Pickles for the key-value store, which every program can load, and whose large arrays need no copy.

Cloudburst programs may lack pickle protocol 5, so they cannot load buffers beside a pickle. Here the buffers
are inside a pickle of protocol 4, and it starts with a table that other readers push and drop:

    PROTO 4, BINBYTES8 <MAGIC, count, offset and size of each buffer>, POP, ...
    ..., <padding>, GLOBAL bytearray, BINBYTES8 <buffer>, TUPLE1, REDUCE, ...

`load` cuts the buffers out, and passes them to the unpickler as protocol 5 does. Each buffer starts at a
multiple of `ALIGNMENT`.
"""

from __future__ import annotations

import pickle
import struct
from typing import Any, Final

from ray_sched.serialization import arrays, pickling, unpickling
from ray_sched.serialization.numpy_pickles import for_numpy_1

ALIGNMENT: Final = 64
MAGIC: Final = b"ray_sched arrays"
_PROTOCOL: Final = pickle.PROTO + b"\x04"
_SIZE: Final = struct.Struct("<Q")
_PLACE: Final = struct.Struct("<QQ")
_BYTES_HEAD: Final = len(pickle.BINBYTES8) + _SIZE.size
_BEFORE: Final = pickling.global_opcode("builtins", "bytearray") + pickle.BINBYTES8
_AFTER: Final = pickle.TUPLE1 + pickle.REDUCE
_MAGIC_AT: Final = len(_PROTOCOL) + _BYTES_HEAD
_GAP_HEAD: Final = pickle.BINBYTES + arrays.GAP_BYTES.to_bytes(4, "little")


def pickle_pieces(obj: Any) -> list[memoryview]:
    """Return an object's pickle in pieces. Large arrays are not copied. Raises what pickling raises."""
    buffers: list[memoryview] = []
    first, *others = _between_gaps(pickling.dumps(obj, 4, buffers), len(buffers))
    if not buffers:
        return [memoryview(for_numpy_1(first))]
    table = MAGIC + _SIZE.pack(len(buffers))
    end = _MAGIC_AT + len(table) + _PLACE.size * len(buffers) + len(pickle.POP)
    pieces: list[bytes | memoryview] = []
    opcodes = for_numpy_1(first + pickle.STOP)[len(_PROTOCOL) : -1]
    for buffer, following in zip(buffers, others, strict=True):
        before = _BEFORE + _SIZE.pack(len(buffer))
        unpadded = end + len(opcodes) + _BYTES_HEAD + len(pickle.POP) + len(before)
        padding = bytes(-unpadded % ALIGNMENT)
        pieces += [opcodes + _dropped(padding) + before, buffer]
        table += _PLACE.pack(unpadded + len(padding), len(buffer))
        end = unpadded + len(padding) + len(buffer)
        opcodes = _AFTER + for_numpy_1(_PROTOCOL + following + pickle.STOP)[len(_PROTOCOL) : -1]
    head = _PROTOCOL + _dropped(table)
    return [memoryview(each) for each in (head, *pieces, opcodes)]


def _dropped(content: bytes) -> bytes:
    """Return the opcodes that push some bytes, and drop them."""
    return pickle.BINBYTES8 + _SIZE.pack(len(content)) + content + pickle.POP


def _between_gaps(body: bytes, count: int) -> list[bytes]:
    """Return the opcodes around the gaps of a pickle: see `arrays.reduce_to_gap`."""
    between, start = [], 0
    for _ in range(count):
        gap = body.index(_GAP_HEAD + arrays.GAP_MARK, start)
        between.append(body[start:gap])
        start = gap + len(_GAP_HEAD) + arrays.GAP_BYTES
    return [*between, body[start:]]


def has_buffers(body: memoryview) -> bool:
    """Return whether `load` can read some bytes."""
    head = bytes(body[: _MAGIC_AT + len(MAGIC)])
    return head.startswith(_PROTOCOL + pickle.BINBYTES8) and head[_MAGIC_AT:] == MAGIC


def load(body: memoryview) -> Any:
    """Return the object in a pickle. Its large arrays use the memory of `body`, which must be writable.

    Raises what unpickling raises.
    """
    count_at = _MAGIC_AT + len(MAGIC)
    (count,) = _SIZE.unpack_from(body, count_at)
    opcodes, buffers, start = [], [], 0
    for offset, size in _PLACE.iter_unpack(body[count_at + _SIZE.size :][: count * _PLACE.size]):
        opcodes.append(body[start : offset - len(_BEFORE) - _SIZE.size])
        buffers.append(body[offset : offset + size])
        start = offset + size + len(_AFTER)
    return unpickling.load(pickle.NEXT_BUFFER.join([*opcodes, body[start:]]), buffers)
