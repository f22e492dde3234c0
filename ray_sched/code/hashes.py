"""Hashes that are the same for equal values in all processes. Pickles of equal values often differ."""

from __future__ import annotations

import hashlib
from argparse import Namespace
from collections.abc import Callable, Iterator
from contextlib import suppress
from inspect import ismemberdescriptor
from types import CodeType, FunctionType, ModuleType, SimpleNamespace
from typing import Any, Final

from ray_sched.code.bindings import parts_of
from ray_sched.code.captured import CACHED, HasFunction, attribute_of, is_imported
from ray_sched.core.calls.destination import SHARED_VALUES
from ray_sched.serialization import pickling
from ray_sched.serialization.own_modules import is_own
from ray_sched.serialization.pickler import Pickler, module_of

MAX_PART_DEPTH: Final = 4


def hash_of(value: Any, on_code: Callable[[Any], None] = lambda code: None) -> str:
    """Return the hash of a value. Raises what pickling it raises.

    Classes and modules count by their names, and so do functions that executors import. `on_code` is called
    with each function and class.
    """
    is_short = type(value) in (str, bytes) and len(value) < 1000
    if is_short or type(value) in (int, float, complex, bool, type(None)):
        return f"{type(value).__name__} {value!r}"
    hashing = _Hashing(on_code)
    hashing.dump(value)
    return hashing.hash.hexdigest()


def hash_of_parts(value: Any) -> str:
    """Return the hash of what can be pickled in a container or in an object of the program; else ""."""
    if _parts_of_data(value) is None:
        return ""
    return shortened(repr(_hashed_parts(value, MAX_PART_DEPTH)))


def _parts_of_data(value: Any) -> dict[Any, Any] | None:
    if isinstance(value, dict):
        return value
    if isinstance(value, (list, tuple)):
        return dict(enumerate(value))
    if not isinstance(value, (SimpleNamespace, Namespace)) and not is_own(str(type(value).__module__)):
        return None
    slots = [
        name for cls in type(value).__mro__ for name, each in vars(cls).items() if ismemberdescriptor(each)
    ]
    return {name: attribute_of(value, name) for name in slots} | getattr(value, "__dict__", {})


def _hashed_parts(value: Any, levels: int) -> Any:
    with suppress(Exception):
        return hash_of(value)
    if not levels or (parts := _parts_of_data(value)) is None:
        return type(value).__name__
    return [(short_hash_of(key), _hashed_parts(part, levels - 1)) for key, part in [*parts.items()]]


def describe_code(code: CodeType) -> str:
    """Return a text that says what bytecode does. Comments and line numbers do not change it."""
    return repr([*_parts(code)])


def _parts(code: CodeType) -> Iterator[Any]:
    yield code.co_code
    yield code.co_names, code.co_varnames, code.co_freevars, code.co_flags
    for constant in code.co_consts:
        yield [*_parts(constant)] if isinstance(constant, CodeType) else hash_of(constant)


class _Hashing(Pickler):
    """Pickles without the order of sets, the ids of classes, and the identity of strings."""

    def __init__(self, on_code: Callable[[Any], None]) -> None:
        self.hash = hashlib.sha256()
        self._on_code = on_code
        super().__init__(self, 5, buffer_callback=lambda buffer: self.write(buffer.raw()))

    def write(self, part: bytes | memoryview) -> None:
        self.hash.update(part)

    def persistent_id(self, obj: Any) -> Any:
        kind = type(obj)
        if kind is str:
            # The store key of a shared value ends with the value's hash.
            return f"shared {obj.rpartition('/')[2]}" if obj.startswith(SHARED_VALUES) else f"str {obj}"
        if issubclass(kind, (set, frozenset)):
            return sorted(hash_of(item, self._on_code) for item in obj)
        if issubclass(kind, ModuleType):
            return f"module {obj.__name__}"
        if issubclass(kind, (type, FunctionType)):
            self._on_code(obj)
            if kind is not FunctionType or is_imported(obj) or pickling.home_of(obj):
                return f"{module_of(obj)}.{obj.__qualname__}[]"
        return None

    def reducer_override(self, obj: Any) -> Any:
        # The parts are the state, because a function may refer to itself.
        if type(obj) is FunctionType:
            return str, (obj.__module__, obj.__qualname__, describe_code(obj.__code__)), parts_of(obj)
        if type(obj) is CACHED:
            return str, (), [obj.__wrapped__]
        if issubclass(type(obj), HasFunction) and obj.function is not None:  # its name depends on the run
            return str, (), [obj.function]
        return NotImplemented


NO_HASH: Final = "?"


def shortened(hash: str) -> str:
    return hashlib.sha256(hash.encode()).hexdigest()[:24]


def short_hash_of(value: Any) -> str:
    """Return a shorter `hash_of`; `NO_HASH` if the value cannot be pickled."""
    try:
        return shortened(hash_of(value))
    except Exception:
        return NO_HASH
