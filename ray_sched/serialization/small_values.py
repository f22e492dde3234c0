"""Numbers in the items of a map, without a message object for each. The results are as in `values.py`."""

from __future__ import annotations

import pickle
from collections.abc import Sequence
from itertools import repeat
from typing import Any, Final

from ray_sched.serialization.values import NUMBERS, PROTOCOL, loads
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import delimited

MAX_BYTES: Final = 31
"""A pickle of this size has neither a class nor code, so `pickle.loads` can read it."""
_VALUES: Final = {
    size: delimited(cb.Value.BODY_FIELD_NUMBER, bytes(size)) for size in range(1, MAX_BYTES + 1)
}
_ARGUMENT_PREFIXES: Final = {
    size: delimited(cb.Arguments.VALUES_FIELD_NUMBER, value)[:4] for size, value in _VALUES.items()
}
"""By the size of a pickle: the four bytes before it in serialized `Arguments`."""
_SIZES_IN_ARGUMENTS: Final = {prefix: size for size, prefix in _ARGUMENT_PREFIXES.items()}
_SIZES_OF_VALUES: Final = {value[:2]: len(value) for value in _VALUES.values()}


def dumps_items(items: Sequence[Sequence[Any]]) -> list[bytes] | None:
    """Return serialized `Arguments` for items of one length; None unless all have only short numbers."""
    columns = []
    for column in zip(*items, strict=True):
        if not NUMBERS.issuperset(map(type, column)):
            return None
        pickles = map(pickle.dumps, column, repeat(PROTOCOL))
        try:
            columns.append([_ARGUMENT_PREFIXES[len(each)] + each for each in pickles])
        except KeyError:
            return None
    if len(columns) == 1:
        return columns[0]
    return [*map(b"".join, zip(*columns, strict=True))] or None


def loads_arguments(raw: bytes) -> list[Any] | None:
    """Return the objects in serialized `Arguments`; None unless all are short pickles."""
    if (first_size := _SIZES_IN_ARGUMENTS.get(raw[:4])) is None:
        return None if raw else []
    objects, at, end = [], 0, len(raw)
    try:
        if first_size == end - 4:  # most maps have one iterable
            return [pickle.loads(raw[4:])]
        while at < end:
            start = at + 4
            at = start + _SIZES_IN_ARGUMENTS[raw[at:start]]
            objects.append(pickle.loads(raw[start:at]))
    except Exception:
        return None
    return objects if at == end else None


def loads_result(raw: bytes) -> Any:
    """Return the object in a serialized `Value`. Raises as `loads` does."""
    if _SIZES_OF_VALUES.get(raw[:2]) == len(raw):
        try:
            return pickle.loads(raw[2:])
        except Exception:
            pass
    return loads(raw)
