"""Fingerprints of functions and arguments: hashes that stay the same when a program runs again.

Calls with the same idempotency key run only once if both fingerprints are equal. Comments and line numbers
may change.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Callable, Sequence
from decimal import Decimal
from typing import Any, NamedTuple

from ray_sched.blobs.own_files import body_in
from ray_sched.code.captured import Captured
from ray_sched.code.hashes import NO_HASH, describe_code, hash_of, shortened
from ray_sched.runtime import placeholders
from ray_sched.serialization.json_bodies import are_small, parse_json
from ray_sched.serialization.values import from_value
from ray_sched.wire import cloudburst_pb2 as cb


def fingerprint_of(captured: Captured) -> str:
    """Return the hash of a function and of everything that it refers to."""
    if captured.words:  # an unrelated variable with the name of a word must not make a keyed call run twice
        captured = Captured(*captured.roots, follows_words=False)
    parts = {*map(_value, captured.roots), *_references(captured)}
    return hashlib.sha256("\n".join(sorted(parts)).encode()).hexdigest()[:16]


class ArgumentHash(NamedTuple):
    """The two hashes of an argument. Both are empty if it has a future whose result is not known."""

    full: str
    """Includes the code and the values that functions and classes in the argument refer to."""
    short: str
    """The hash in the form in which executors compute it."""


def hash_arguments(given: cb.Arguments, result_of: Callable[[str], Any] | None = None) -> list[ArgumentHash]:
    """Set the field `hash`, and return the hash of each value. `result_of` gets the names of futures."""
    values = given.values
    found = _of_large_texts(values)
    for place, value in enumerate(values):
        if place in found:
            continue
        if value.shared and value.joined:  # they have no pickles of their own
            for index, offset in enumerate((0, *value.joined)):
                found[place + offset] = _argument(value, result_of, index)
        else:
            found[place] = _argument(value, result_of)
    hashes = [found[place].full for place in range(len(values))]
    by_name = sorted(zip(reversed(given.keywords), reversed(hashes), strict=False))
    positional = hashes[: len(hashes) - len(by_name)]
    given.hash = hashlib.sha256(repr((positional, by_name)).encode()).digest()
    return [found[place] for place in range(len(values))]


def _of_large_texts(values: Sequence[cb.Value]) -> dict[int, ArgumentHash]:
    """Hash large JSON and form arguments as raw bytes, because parsing would block the web server.

    Returns the hashes by position; {} if the arguments are small.
    """
    texts = {
        place: value
        for place, value in enumerate(values)
        if value.type == cb.JSON or (value.type == cb.FORM and value.shared)
    }
    if not any(each.shared for each in texts.values()) and are_small([each.body for each in texts.values()]):
        return {}
    return {
        place: ArgumentHash(hashlib.sha256(body_in(value)).hexdigest(), NO_HASH)
        for place, value in texts.items()
    }


class _HasFutureError(Exception):
    """Raised to stop unpickling an argument when it turns out to contain a future."""


def _argument(
    argument: cb.Value, result_of: Callable[[str], Any] | None, index: int | None = None
) -> ArgumentHash:
    code: list[Any] = []
    missed: list[str] = []

    def read(name: str) -> Any:
        if result_of is None:
            missed.append(name)
            raise _HasFutureError
        return result_of(name)

    try:
        with placeholders.using(placeholders.reading, read):
            obj = read(argument.input) if argument.input else _object_in(argument)
        digest = hash_of(obj if index is None else obj[index], code.append)
    except Exception:
        if missed:
            return ArgumentHash("", "")
        pickled = argument.SerializeToString(deterministic=True)  # only executors can read it
        return ArgumentHash(hashlib.sha256(pickled).hexdigest(), NO_HASH)
    references = _references(Captured(*code, follows_words=False))
    return ArgumentHash("\n".join([digest, *sorted(references)]), shortened(digest))


def _object_in(argument: cb.Value) -> Any:
    return parse_json(argument.body, _exact) if argument.type == cb.JSON else from_value(argument)


def _exact(text: str) -> float | Decimal:
    """Return a JSON number without rounding it: a `Decimal` parameter gets all its digits."""
    number = float(text)
    with contextlib.suppress(ArithmeticError):  # no parameter takes such an exponent
        if Decimal(text) != Decimal(repr(number)):
            return Decimal(text)
    return number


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
