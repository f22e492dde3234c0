"""What a function does, and its arguments, as hashes that are the same when a program runs again.

Calls with the same `key` run once only if both are the same. Comments and line numbers may change.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from types import CodeType, FunctionType
from typing import Any

import cloudpickle

from ray_sched.code.captured import Captured
from ray_sched.core.calls.destination import SHARED_VALUES
from ray_sched.serialization.values import from_value
from ray_sched.wire import cloudburst_pb2 as cb


def meaning_of(captured: Captured) -> str:
    """Return the hash of a function and of all that it refers to."""
    parts = {*map(_function, captured.functions)}
    parts.update(f"{place}={_value(value)}" for place, value in captured.data)
    return hashlib.sha256("\n".join(sorted(parts)).encode()).hexdigest()[:16]


def hash_arguments(call: cb.FunctionCall | cb.DagCall) -> None:
    """Add the hashes of the arguments to a call."""
    for given in [call.arguments] if isinstance(call, cb.FunctionCall) else call.function_args.values():
        hashes = [*map(_argument, given.values)]
        by_name = sorted(zip(reversed(given.keywords), reversed(hashes), strict=False))
        positional = hashes[: len(hashes) - len(by_name)]
        given.hash = hashlib.sha256(repr((positional, by_name)).encode()).digest()


def _argument(argument: cb.Value) -> str:
    try:
        return _hash(from_value(argument))
    except Exception:  # only executors can read it
        return hashlib.sha256(argument.SerializeToString(deterministic=True)).hexdigest()


def _function(function: FunctionType) -> str:
    defaults = [*(function.__defaults__ or ()), *sorted((function.__kwdefaults__ or {}).items())]
    values = [_value(value) for value in defaults]
    return f"{function.__module__}.{function.__qualname__}{values}{[*_code(function.__code__)]}"


def _code(code: CodeType) -> Iterator[Any]:
    yield code.co_code
    yield code.co_names, code.co_varnames, code.co_freevars, code.co_flags
    for constant in code.co_consts:
        yield [*_code(constant)] if isinstance(constant, CodeType) else _value(constant)


def _value(value: Any) -> str:
    try:
        return _hash(value)
    except Exception:  # for example, a lock
        return type(value).__name__


def _hash(value: Any) -> str:
    """Return a text that is the same for equal values in all processes. Raises what pickling them raises."""
    is_short = isinstance(value, (str, bytes)) and len(value) < 1000
    if is_short or isinstance(value, (int, float, complex, type(None))):
        return f"{type(value).__name__} {value!r}"
    hashing = _Hashing()
    hashing.dump(value)
    return hashing.hash.hexdigest()


class _Hashing(cloudpickle.Pickler):  # type: ignore[misc]
    """Pickles without what may differ: the order of sets, the ids of classes, and which strings are one
    object."""

    def __init__(self) -> None:
        self.hash = hashlib.sha256()
        super().__init__(self, 5, buffer_callback=lambda buffer: self.write(buffer.raw()))

    def write(self, part: bytes | memoryview) -> None:
        self.hash.update(part)

    def persistent_id(self, obj: Any) -> Any:
        if type(obj) is str:
            # The key of a shared value ends with the value's hash.
            return f"shared {obj.rpartition('/')[2]}" if obj.startswith(SHARED_VALUES) else f"str {obj}"
        if isinstance(obj, (set, frozenset)):
            return sorted(map(_hash, obj))
        if isinstance(obj, (type, FunctionType)):
            codes = sorted(repr([*_code(function.__code__)]) for function in Captured(obj).functions)
            return f"{obj.__module__}.{obj.__qualname__}{codes}"
        return None
