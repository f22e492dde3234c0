"""Types as JSON, so that another process can make their schemas.

A program that registers a function should not have to import pydantic, and the web server must not unpickle.
So a program without pydantic writes an outline of each type, and the web server builds a similar type from
it. An outline is a list that begins with its sort. Classes with fields or members are in a table of their
own, because they may contain themselves.

The writer exists for speed: pydantic would add 80 ms to the first `register` of a program.
Stored signatures have outlines, so the reader is needed in any case.
"""

from __future__ import annotations

import dataclasses
import enum
import importlib
import inspect
import math
import types
import typing
from collections.abc import Mapping
from typing import Any, Final

from ray_sched.serialization.json_arrays import ARRAY_CLASSES, name_of
from ray_sched.serialization.pickler import module_of
from ray_sched.signatures.annotations import UNIONS, is_known

Outline = list[Any]
_ANY: Final[Outline] = ["any"]
_STANDARD: Final = (
    "builtins", "collections", "collections.abc", "datetime", "decimal", "fractions", "ipaddress", "pathlib",
    "uuid",
)  # fmt: skip
"""The modules whose classes an outline may name."""


def is_json_constant(value: Any) -> bool:
    return type(value) in (int, str, bool) or (type(value) is float and math.isfinite(value))


class OutlineWriter:
    """Writes the outlines of types. `names` are the variables from `annotations.names_in`."""

    def __init__(self, names: Mapping[str, Any]) -> None:
        self.classes: list[dict[str, Any]] = []
        self._names = dict(names)
        self._places: dict[type, int] = {}

    def outline(self, annotation: Any) -> Outline:
        origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
        if annotation is None or annotation is types.NoneType:
            return ["none"]
        if annotation is ...:
            return ["more"]
        if origin is typing.Literal:
            return ["literal", *[each for each in map(_value_of, arguments) if _is_json(each)]]
        if origin is typing.Annotated:
            return self.outline(arguments[0])
        if origin in UNIONS:
            return ["union", *map(self.outline, arguments)]
        if type(alias := origin or annotation).__name__ == "TypeAliasType":  # from a `type` statement
            return self.outline(alias.__value__)
        if isinstance(cls := origin or annotation, type) and is_known(cls):
            return self._of_class(cls, arguments)
        return self.outline(annotation.__supertype__) if isinstance(annotation, typing.NewType) else _ANY

    def _of_class(self, cls: type, arguments: tuple[Any, ...]) -> Outline:
        if module_of(cls) in _STANDARD:
            return ["standard", module_of(cls), cls.__name__, *map(self.outline, arguments)]
        if name_of(cls) in ARRAY_CLASSES:
            return ["array", name_of(cls)]
        if not (issubclass(cls, enum.Enum) or dataclasses.is_dataclass(cls) or hasattr(cls, "__total__")):
            return _ANY
        if cls not in self._places:
            try:
                hints = {} if issubclass(cls, enum.Enum) else typing.get_type_hints(cls, localns=self._names)
            except Exception:  # they may name what exists for type checkers only
                return _ANY
            self._places[cls] = len(self.classes)
            self.classes.append(described := {"name": cls.__name__, "doc": _doc_of(cls)})
            described.update(self._content(cls, hints))
        return ["class", self._places[cls]]

    def _content(self, cls: Any, hints: Mapping[str, Any]) -> dict[str, Any]:
        if issubclass(cls, enum.Enum):
            return {"members": {each.name: each.value for each in cls if _is_json(each.value)}}
        if dataclasses.is_dataclass(cls):
            fields = {each.name: _default_of(each) for each in dataclasses.fields(cls)}
        else:
            fields = {name: {"required": name in cls.__required_keys__} for name in hints}
        return {"fields": {name: each | {"type": self.outline(hints[name])} for name, each in fields.items()}}


def _value_of(constant: Any) -> Any:
    return constant.value if isinstance(constant, enum.Enum) else constant


def _is_json(value: Any) -> bool:
    return value is None or is_json_constant(value)


def _doc_of(cls: type) -> str | None:
    """Return a class's own docstring, but not the one that a dataclass makes from its signature."""
    doc = vars(cls).get("__doc__")
    return inspect.cleandoc(doc) if doc and not doc.startswith(f"{cls.__name__}(") else None


def _default_of(field: dataclasses.Field[Any]) -> dict[str, Any]:
    if _is_json(default := _value_of(field.default)):
        return {"required": False, "default": default}
    return {"required": field.default is field.default_factory is dataclasses.MISSING}


class OutlineReader:
    """Builds types that have the same schemas as the outlined ones. It runs no code that an outline names.

    All methods may raise any Exception for what `OutlineWriter` has not written.
    """

    def __init__(self, classes: list[dict[str, Any]]) -> None:
        self._classes = [_empty_class(each) for each in classes]
        for cls, described in zip(self._classes, classes, strict=True):
            if "fields" in described:
                self._add_fields(cls, described["fields"])

    def type_of(self, outline: Outline) -> Any:
        sort, *parts = outline
        if sort == "standard" and parts[0] in _STANDARD:
            cls = getattr(importlib.import_module(parts[0]), parts[1])
            if isinstance(cls, type):
                return types.GenericAlias(cls, tuple(map(self.type_of, parts[2:]))) if parts[2:] else cls
        if sort == "array" and parts[0] in ARRAY_CLASSES:  # only its name counts
            module, _, name = parts[0].partition(".")
            return type(name, (), {"__module__": module})
        if sort == "union":
            return typing.Union[tuple(map(self.type_of, parts))]  # noqa: UP007  # their number varies
        if sort == "literal" and parts:
            return typing.Literal[tuple(parts)]
        if sort == "class":
            return self._classes[parts[0]]
        return {"none": None, "more": ...}.get(sort, Any)

    def _add_fields(self, cls: Any, fields: Mapping[str, Any]) -> None:
        cls.__annotations__ = {name: self.type_of(each["type"]) for name, each in fields.items()}
        for name, each in fields.items():
            if "default" in each:
                setattr(cls, name, each["default"])
            elif not each["required"]:
                setattr(cls, name, dataclasses.field(default_factory=object))
        dataclasses.dataclass(cls, init=False, repr=False, eq=False, kw_only=True)  # type: ignore[call-overload]
        if cls.__doc__.startswith(f"{cls.__name__}("):
            cls.__doc__ = None


def _empty_class(described: Mapping[str, Any]) -> Any:
    name = described["name"]
    cls = enum.Enum(name, described["members"]) if "members" in described else type(name, (), {})  # type: ignore[misc]
    cls.__doc__ = described["doc"]
    return cls
