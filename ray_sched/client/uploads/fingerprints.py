"""Fingerprints of functions and arguments: hashes that stay the same when a program runs again.

Calls with the same `key` run only once if both fingerprints are equal. Comments and line numbers may change.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from typing import Any

from ray_sched.code.captured import Captured
from ray_sched.code.hashes import describe_code, hash_of
from ray_sched.serialization.values import from_value
from ray_sched.wire import cloudburst_pb2 as cb


def fingerprint_of(captured: Captured) -> str:
    """Return the hash of a function and of everything that it refers to."""
    parts = {*map(_value, captured.roots), *_references(captured)}
    return hashlib.sha256("\n".join(sorted(parts)).encode()).hexdigest()[:16]


def hash_arguments(arguments: Iterable[cb.Arguments]) -> None:
    """Set the field `hash` of each."""
    for given in arguments:
        hashes = _arguments(given.values)
        by_name = sorted(zip(reversed(given.keywords), reversed(hashes), strict=False))
        positional = hashes[: len(hashes) - len(by_name)]
        given.hash = hashlib.sha256(repr((positional, by_name)).encode()).digest()


def _arguments(values: Sequence[cb.Value]) -> list[str]:
    hashes: dict[int, str] = {}
    for place, value in enumerate(values):
        if place in hashes:
            continue
        if value.shared and value.joined:  # they have no pickles of their own
            for index, offset in enumerate((0, *value.joined)):
                hashes[place + offset] = _argument(value, index)
        else:
            hashes[place] = _argument(value)
    return [hashes[place] for place in range(len(values))]


def _argument(argument: cb.Value, index: int | None = None) -> str:
    code: list[Any] = []
    try:
        obj = from_value(argument)
        digest = hash_of(obj if index is None else obj[index], code.append)
    except Exception:  # only executors can read it
        return hashlib.sha256(argument.SerializeToString(deterministic=True)).hexdigest()
    return "\n".join([digest, *sorted(_references(Captured(*code)))])


def _references(captured: Captured) -> set[str]:
    return {
        *(
            f"{each.__module__}.{each.__qualname__}{describe_code(each.__code__)}"
            for each in captured.functions
        ),
        *(f"{place}={_value(value)}" for place, value in captured.values),
    }


def _value(value: Any) -> str:
    try:
        return hash_of(value)
    except Exception:  # for example, a lock
        return type(value).__name__
