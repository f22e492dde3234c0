"""The keys that arguments refer to are found without unpickling the arguments."""

from __future__ import annotations

import json
import pickle
import struct
from pathlib import Path
from typing import Any, Final

import cloudpickle
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from ray_sched.core.values.references import MAX_OPCODES, references_of
from ray_sched.serialization.reference import CloudburstReference
from ray_sched.wire import cloudburst_pb2 as cb

VECTORS = Path(__file__).parents[2] / "wire" / "vectors.json"
ARGUMENTS = json.loads(VECTORS.read_text())["arguments"]


def keys_in(*bodies: bytes) -> list[str]:
    return references_of(cb.Value(body=body) for body in bodies)


@pytest.mark.parametrize("entry", ARGUMENTS, ids=[entry["name"] for entry in ARGUMENTS])
def test_recorded_arguments(entry: dict[str, Any]) -> None:
    value = cb.Value(body=bytes.fromhex(entry["hex"]), type=cb.SerializerType.Value(entry["type"]))
    assert references_of([value]) == ([entry["reference"]] if entry["reference"] else [])


def test_pickles_are_not_executed() -> None:
    hostile = bytes.fromhex(next(entry["hex"] for entry in ARGUMENTS if entry["name"] == "hostile_reduce"))
    with pytest.raises(SystemExit, match="pickle executed"):
        pickle.loads(hostile)  # unpickling would execute it
    # Beside a reference in a tuple, so that its opcodes are read.
    in_tuple = b"\x80\x04" + hostile[11:-1] + pickle.dumps(CloudburstReference("k"), 4)[11:-1] + b"\x86."
    assert keys_in(in_tuple.replace(b"\x94", b"")) == ["k"]


def test_values_that_are_not_pickled_have_no_references() -> None:
    body = pickle.dumps(CloudburstReference("k"), 2)
    assert references_of([cb.Value(body=body, type=cb.STRING)]) == []


def test_keys_are_returned_in_order_and_with_repetitions() -> None:
    given = [(CloudburstReference("b"), 1, CloudburstReference("a")), 5, CloudburstReference("b")]
    assert keys_in(*map(cloudpickle.dumps, given)) == ["b", "a", "b"]


@pytest.mark.parametrize("protocol", range(6))
@pytest.mark.parametrize("key", ["key", "deserialize", "", "\u20ac", "k" * 255, "k" * 256, 5])
def test_references_of_any_protocol(key: Any, protocol: int) -> None:
    expected = [key] if isinstance(key, str) else []
    reference = CloudburstReference(key, deserialize=False)
    assert keys_in(pickle.dumps(reference, protocol)) == expected
    assert keys_in(pickle.dumps((b"x" * 100_000, reference, reference.key), protocol)) == expected


REPLACED: Final = st.lists(st.tuples(st.integers(0, 1000), st.integers(0, 255)), min_size=1, max_size=5)
"""Positions and bytes."""


@given(st.integers(0, 5), REPLACED, st.integers(0, 1000))
@example(0, [*enumerate(b"S'\\e'\n")], 1000)  # `pickletools` warns of unknown escapes, and of octal ones
@example(0, [*enumerate(b"S'\\777'\n")], 1000)
def test_damaged_pickles_never_raise(protocol: int, replaced: list[tuple[int, int]], end: int) -> None:
    body = bytearray(pickle.dumps(({"a": [1.5, "b"]}, CloudburstReference("k")), protocol=protocol))
    for position, byte in replaced:
        body[position % len(body)] = byte
    keys_in(bytes(body), bytes(body[:end]))


@pytest.mark.parametrize(
    "attack",
    [
        b"r" + struct.pack("<I", 0xFFFFFFFF),  # LONG_BINPUT: a memo with 4 billion entries
        b"\x8e" + struct.pack("<Q", 2**63),  # BINBYTES8
        b"\x8d" + struct.pack("<Q", 2**62),  # BINUNICODE8
        b"I" + b"9" * 100_000 + b"\n",
        b"p" + b"9" * 100_000 + b"\n",
        b"(" * 100_000,
        b"]\x94" + b"(h\x00h\x00l\x94" * 30_000,
        b"\x82\xff",
    ],
    ids=lambda attack: repr(attack[:12]),
)
def test_hostile_pickles_cost_little(attack: bytes) -> None:
    reference = pickle.dumps(CloudburstReference("k"), 2)[2:-1]
    for body in (attack + reference + b"\x86.", reference + attack + b"\x86."):
        assert set(keys_in(b"\x80\x04" + body)) <= {"k"}


def test_the_opcodes_that_are_read_are_limited() -> None:
    half = pickle.dumps((*range(MAX_OPCODES // 2), CloudburstReference("k")), 4)
    assert keys_in(half) == ["k"]
    assert keys_in(*[half] * 100) == ["k"], "the limit is for all arguments of a call together"
    assert keys_in(pickle.dumps((*range(MAX_OPCODES), CloudburstReference("k")), 4)) == []
