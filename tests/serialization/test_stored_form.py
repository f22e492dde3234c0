"""Stored values load with plain `pickle`, and from their files without a copy."""

from __future__ import annotations

import pickle
import pickletools
from typing import Any

import numpy as np
import pytest

from ray_sched.blobs import shared_files
from ray_sched.serialization import stored_form
from ray_sched.serialization.values import dumps, dumps_for_all, from_stored_parts, loads, stored_parts
from ray_sched.wire import cloudburst_pb2 as cb

NUMBERS = np.arange(60_000.0)
ARRAYS = {
    "plain": NUMBERS,
    "columns first": np.asfortranarray(NUMBERS.reshape(200, 300)),
    "strided": NUMBERS.reshape(200, 300)[::-1, ::2],
    "transposed": NUMBERS.reshape(20, 30, 100).transpose(1, 0, 2),
    "read-only": np.frombuffer(NUMBERS.tobytes()),
    "broadcast": np.broadcast_to(1.5, (300, 300)),
    "big-endian": NUMBERS.astype(">i4"),
    "dates": NUMBERS.astype("i8").astype("M8[s]"),
    "texts": NUMBERS.astype("U7"),
    "records": NUMBERS.astype(np.dtype([("a", "u1"), ("b", "f8")], align=True)),
    "one item": np.array(b"x" * 70_000),
}


def file_of(stored: bytes) -> list[memoryview]:
    return shared_files.Content(bytearray(shared_files.joined(stored_parts(stored)))).parts


def as_cloudburst(stored: bytes) -> Any:
    body = cb.Value.FromString(stored).body
    assert max(opcode.proto for opcode, _, _ in pickletools.genops(body)) <= 4 and b"numpy._core" not in body
    return pickle.loads(body)


@pytest.mark.parametrize("name", ARRAYS)
def test_all_readers_get_a_writable_array(name: str) -> None:
    array = ARRAYS[name]
    parts = file_of(stored := dumps_for_all(array))
    mapped = from_stored_parts(parts)
    for loaded in mapped, loads(stored), as_cloudburst(stored):
        assert (loaded.dtype, loaded.shape, loaded.flags.fnc) == (array.dtype, array.shape, array.flags.fnc)
        assert np.array_equal(loaded, array) and loaded.flags.writeable
    memory = np.frombuffer(parts[1], "u1")
    assert np.shares_memory(mapped, memory)
    assert (mapped.ctypes.data - memory.ctypes.data) % stored_form.ALIGNMENT == 0


def test_arrays_between_other_objects_keep_their_places_and_identities() -> None:
    objects = NUMBERS.astype(object)
    masked = np.ma.masked_less(NUMBERS, 5)
    given = [np.ones(3), NUMBERS, bytes(1 << 16), np.float32(2), NUMBERS + 1, NUMBERS, objects, masked]
    stored = dumps_for_all(given)
    assert stored == dumps_for_all(given), "the key of a shared value has its hash"
    for loaded in from_stored_parts(file_of(stored)), pickle.loads(cb.Value.FromString(stored).body):
        assert all(map(np.array_equal, loaded[:7], given)) and loaded[1] is loaded[5]
        assert loaded[7].sum() == masked.sum()


@pytest.mark.parametrize(
    "stored",
    [
        dumps(NUMBERS),
        dumps("text" * 30_000),
        dumps(""),
        cb.Value(body=b"no pickle" * 100).SerializeToString(),
        cb.Value(body=b"[1]", type=cb.JSON).SerializeToString(),
        dumps(1) + dumps(2),
    ],
    ids=["of 0.7.0", "text", "empty", "bytes", "JSON", "two bodies"],
)
def test_a_value_of_another_writer_loads_from_a_file_as_from_a_message(stored: bytes) -> None:
    loaded, expected = from_stored_parts(file_of(stored)), loads(stored)
    assert type(loaded) is type(expected) and np.array_equal(loaded, expected)
