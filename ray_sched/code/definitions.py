"""The checksum of a function or class, with which an executor verifies that it has the program's version.

Both sides compute it from their live objects, so it does not matter how these came about. It covers code,
default values, decorators, closures, base classes and members. A part that is sent as a variable counts only
by its name, because the executor has set it, and calls may change it.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from enum import Enum
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final

from ray_sched.code.byte_code import codes_in
from ray_sched.code.captured import (
    ACCESSORS,
    MISSING,
    HasFunction,
    Place,
    attribute_of,
    is_code,
    is_imported,
    is_setting,
    is_special,
    members_of,
    parts_of,
)
from ray_sched.code.hashes import describe_code, short_hash_of, shortened
from ray_sched.code.served import Served
from ray_sched.pickling import is_generic

IsSent = Callable[[Place, Any], bool]
"""Returns whether a value is sent as the variable at a place."""
_FIELDS: Final = ("_member_map_", "__pydantic_fields__", "model_fields", "__match_args__")
"""Where enums, pydantic's models and dataclasses keep what their class statements declare."""


def checksum_of(value: Any, place: Place, is_sent: IsSent) -> str:
    """Return the checksum of the definition whose path is `place.owner`."""
    return shortened(repr(_Outliner(place.module, is_sent).outline(value, place.owner)))


def behavior_of(code: CodeType) -> object:
    """Return a value that is equal for code that does the same, whatever its file and lines."""
    return describe_code(code), [
        (each.co_argcount, each.co_posonlyargcount, each.co_kwonlyargcount, _exception_table(each))
        for each in codes_in(code)
    ]


def _exception_table(code: CodeType) -> bytes:
    return getattr(code, "co_exceptiontable", b"")  # since Python 3.11


class _Outliner:
    def __init__(self, module: str, is_sent: IsSent) -> None:
        self._module = module
        self._is_sent = is_sent
        self._seen: dict[int, Any] = {}

    def outline(self, value: Any, path: str) -> object:
        """Return nested lists and texts that describe a value."""
        kind = type(value)
        if value is MISSING:
            return None
        if issubclass(kind, Enum):
            return short_hash_of((value.name, value.value))
        has_own_checksum = issubclass(kind, type) and self._seen and "<" not in value.__qualname__
        # The generated functions of a named tuple name a module that does not exist.
        is_installed = is_imported(value) and attribute_of(value, "__module__") in sys.modules
        if has_own_checksum or issubclass(kind, ModuleType) or is_installed or not _has_code(value):
            return kind.__name__, short_hash_of(value)
        if id(value) in self._seen:
            return [*self._seen].index(id(value))
        self._seen[id(value)] = value
        head, parts = _take_apart(value)
        return head, [(name, self._outline_part(path, name, parts[name])) for name in sorted(parts)]

    def _outline_part(self, path: str, name: str, value: Any) -> object:
        if self._is_sent(Place(self._module, path, name), value):
            return "sent"
        if type(value) is staticmethod:  # its function has the path of the member
            return "static", self.outline(value.__func__, f"{path}.{name}")
        return self.outline(value, f"{path}.{name}")


def _has_code(value: Any) -> bool:
    return is_code(value) or bool(_wrapped_by(value))


def _wrapped_by(value: Any) -> dict[str, Any]:
    inner = {name: attribute_of(value, name) for name in ("__wrapped__", *ACCESSORS)}
    return {name: each for name, each in inner.items() if is_code(each)}


def _take_apart(value: Any) -> tuple[object, dict[str, Any]]:
    """Return what describes a function, a class or a decorator's object itself, and its parts by name."""
    kind = type(value)
    if issubclass(kind, type):
        return "class", _parts_of_class(value)
    if issubclass(kind, HasFunction):
        return "remote", {"function": value.function}
    if kind is Served or is_generic(value):  # the rest is their state, or is sent
        return kind.__name__, _wrapped_by(value)
    if kind is FunctionType:
        head: object = behavior_of(value.__code__), value.__globals__.get("__name__")
        parts = parts_of(value)
    else:
        head = kind.__name__
        parts = getattr(value, "__dict__", {})
    return head, {name: each for name, each in parts.items() if not is_special(name)} | _wrapped_by(value)


def _parts_of_class(cls: type) -> dict[str, Any]:
    parts: dict[str, Any] = {f"base {index}": base for index, base in enumerate((type(cls), *cls.__bases__))}
    for name, member in members_of(cls).items():
        if name in _FIELDS and type(member) is dict:
            parts.update({f"field {key}": each for key, each in member.items()})
        elif name in _FIELDS or is_setting(cls, name, member) or _has_code(member):
            parts[name] = member
    return parts
