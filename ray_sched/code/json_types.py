"""Checks and converts JSON by a type, and describes the type as a JSON schema. pydantic does the work.

Import this module only where it is needed: calls from Python do not load pydantic. A class that pydantic does
not know, such as NumPy's array, allows every value and leaves it as it is, also as a part of another type.
"""

from __future__ import annotations

import contextlib
import functools
import json
from collections.abc import Callable, Iterator, Mapping
from types import GenericAlias
from typing import Any, Final

from pydantic import ConfigDict, TypeAdapter, ValidationError
from pydantic.json_schema import GenerateJsonSchema, JsonSchemaMode
from pydantic_core import SchemaSerializer, SchemaValidator, core_schema

from ray_sched.code.annotations import is_known
from ray_sched.serialization.values import json_of, plain_of

MAX_PROBLEMS: Final = 20
_CONFIG: Final = ConfigDict(arbitrary_types_allowed=True)
_UNKNOWN: Final = ("is-instance", "is-subclass", "callable")
_KEPT: Final = ("default", "metadata", "python_schema", "serialization", "expected", "members")
"""The parts of a core schema that `_adapted` leaves alone."""
_WITH_FIELDS: Final = ("model", "dataclass")


class WrongTypeError(Exception):
    """A value does not fit its type. The message names each wrong field, and has none of the values."""

    def __init__(self, name: str, error: ValidationError) -> None:
        problems = error.errors(include_url=False, include_input=False)
        lines = [f"{name}{''.join(map(_step, each['loc'][1:]))}: {each['msg']}" for each in problems]
        more = [f"and {len(lines) - MAX_PROBLEMS} more"] if len(lines) > MAX_PROBLEMS else []
        super().__init__("; ".join([*lines[:MAX_PROBLEMS], *more]))


def _step(place: int | str) -> str:
    return f"[{place}]" if isinstance(place, int) else f".{place[:100]}"


class JsonType:
    """A type that checks and converts JSON. Use `json_type` to make one."""

    def __init__(self, schema: Any) -> None:
        self.schema = schema
        """pydantic's core schema of a tuple with one item of this type."""
        self._validator = SchemaValidator(schema)
        self._serializer = SchemaSerializer(schema) if any(map(_has_own_form, _parts(schema))) else None

    def read(self, name: str, body: bytes, parsed: Any) -> Any:
        """Return the value that JSON stands for. Raises WrongTypeError."""
        try:
            return self._validator.validate_json(b"[%s]" % body)[0]
        except ValidationError as error:
            if error.errors()[0]["type"] != "json_invalid" or error.errors()[0]["loc"]:
                raise WrongTypeError(name, error) from None
        return self.check(name, parsed)  # Python's parser takes more, such as lone surrogates

    def check(self, name: str, value: Any) -> Any:
        """Return an object as this type. Raises WrongTypeError."""
        try:
            return self._validator.validate_python((value,))[0]
        except ValidationError as error:
            raise WrongTypeError(name, error) from None

    def write(self, name: str, value: Any) -> Any:
        """Return a result in a form that `to_json_value` takes. Raises WrongTypeError, and TypeError."""
        try:
            value = self.check(name, value)
        except WrongTypeError:  # its JSON may fit, as that of an array fits `list[float]`
            value = self.read(name, (text := json_of(value)).encode(), json.loads(text))
        if self._serializer is None:
            return value
        return self._serializer.to_python(
            (value,), mode="json", by_alias=True, warnings=False, fallback=plain_of
        )[0]


def json_type(annotation: Any, names: Mapping[str, Any]) -> JsonType | None:
    """Return the `JsonType` of an annotation; None if it allows everything.

    `names` are the variables from `annotations.names_in`.

    Raises any Exception for a type that pydantic cannot use: classes of the user take part in this.
    """
    if not is_known(annotation):
        return None
    # Only within another type do dataclasses take a configuration.
    within: Any = GenericAlias(tuple, (annotation,))
    adapter: TypeAdapter[Any] = TypeAdapter(within, config=_CONFIG)
    adapter.rebuild(force=bool(names), _types_namespace=names)
    schema = _adapted(adapter.core_schema)
    return None if schema.get("items_schema") == [{"type": "any"}] else JsonType(schema)


def _adapted(schema: Any) -> Any:
    """Return a core schema that accepts unknown classes, and keeps extra fields, instead of checking them."""
    if type(schema) in (list, tuple):
        return type(schema)(map(_adapted, schema))
    if type(schema) is not dict:
        return schema
    kind = schema.get("type")
    if not isinstance(kind, str):  # the fields of a class, by name
        return {name: _adapted(each) for name, each in schema.items()}
    if kind == "model":  # its own configuration holds
        return schema
    if kind in _UNKNOWN:
        return {"type": "any"} | {key: schema[key] for key in ("ref", "serialization") if key in schema}
    adapted = {key: each if key in _KEPT else _adapted(each) for key, each in schema.items()}
    if kind == "generator":  # an `Iterable` would be checked only while the function reads it
        adapted["type"] = "list"
    elif kind in ("set", "frozenset"):
        adapted.setdefault("serialization", _SORTED)
    elif kind == "dataclass":
        with_subclasses = functools.partial(_with_own_fields, schema["cls"])
        adapted.setdefault("serialization", core_schema.wrap_serializer_function_ser_schema(with_subclasses))
    elif kind == "typed-dict" and schema.get("extra_behavior") in (None, "ignore"):
        adapted["extra_behavior"] = "allow"
    return adapted


def _with_own_fields(annotated: type, value: Any, serialize: Callable[[Any], Any]) -> Any:
    """Let the object of a dataclass's subclass keep its further fields."""
    is_of_subclass = isinstance(value, annotated) and type(value) is not annotated
    return json.loads(json_of(value)) if is_of_subclass else serialize(value)


def _sorted(items: Any, serialize: Callable[[Any], Any]) -> Any:
    listed = serialize(items)
    with contextlib.suppress(TypeError):
        return sorted(listed)
    return listed


_SORTED: Final = core_schema.wrap_serializer_function_ser_schema(_sorted)


def _parts(schema: Any) -> Iterator[dict[str, Any]]:
    if type(schema) is dict:
        yield schema
    if type(schema) in (dict, list, tuple):
        for each in schema.values() if type(schema) is dict else schema:
            yield from _parts(each)


def _has_own_form(schema: dict[str, Any]) -> bool:
    """Return whether the type, and not only the value, decides on the JSON."""
    return schema.get("type") in _WITH_FIELDS or "serialization" in schema


# --- JSON schemas ---


class _Schemas(GenerateJsonSchema):
    ignored_warning_kinds = {"skipped-choice", "non-serializable-default"}  # noqa: RUF012

    def handle_invalid_for_json_schema(self, schema: Any, error_info: str) -> dict[str, Any]:
        return {}

    def field_title_should_be_set(self, schema: Any) -> bool:
        return False


def schemas_of(
    parameters: list[Any], result: Any, names: Mapping[str, Any]
) -> tuple[list[dict[str, Any]], dict[str, Any]]:
    """Return the JSON schemas of the parameters and then the result, and their shared definitions.

    The schemas refer to definitions as `#/$defs/NAME`. The schema of an unknown type is empty.
    """
    inputs: list[tuple[int, JsonSchemaMode, Any]] = []
    for place, annotation in enumerate([*parameters, result]):
        mode: JsonSchemaMode = "validation" if place < len(parameters) else "serialization"
        with contextlib.suppress(Exception):
            if (known := json_type(annotation, names)) is not None:
                inputs.append((place, mode, known.schema))
    schemas: list[dict[str, Any]] = [{} for _ in range(len(parameters) + 1)]
    try:
        found, definitions = _Schemas().generate_definitions(inputs)
    except Exception:  # as in `json_type`
        return schemas, {}
    for (place, _), schema in found.items():
        schemas[place] = schema["prefixItems"][0]
    return schemas, {str(name): each for name, each in definitions.items()}
