"""Checks and converts the arguments and results of HTTP calls by their types. pydantic does the work.

Import this module only where it is needed: calls from Python do not load pydantic.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator, Mapping, Sequence
from contextvars import ContextVar
from decimal import Decimal
from typing import Any, Final

from pydantic import ValidationError
from pydantic_core import SchemaSerializer, SchemaValidator

from ray_sched.serialization.json_bodies import FREE_MEMORY_BYTES, MEMORY_PER_BYTE
from ray_sched.serialization.values import json_of, plain_of
from ray_sched.signatures.core_schemas import (
    argument_schema,
    has_arrays,
    parts_of,
    result_schema,
    with_decimals_from,
)

MAX_PROBLEMS: Final = 20
_MAX_LISTED: Final = 10_000
"""pydantic lists all errors or none. If there are more than these, only their number is reported."""
_MAX_PARSED_AGAIN: Final = 250_000
"""pydantic's own parser needs 32 bytes for each value. With more values, it gets the parsed objects."""
_BYTES_PER_VALUE: Final = 24
"""What a value takes in the parsed list, in the checked one, and in pydantic's buffer between them."""
_BYTES_PER_FLOAT: Final = 32
_COLLECTIONS: Final = ("list", "tuple", "set", "frozenset", "generator")
_WITH_FIELDS: Final = ("model", "dataclass")
_LITERALS: Final = ContextVar[dict[int, tuple[float, str]]]("literals")
"""The floats of the JSON that is being validated, by their `id`, each with the text that it was read from."""


class WrongTypeError(Exception):
    """A value does not fit its type. The message names the wrong fields, and has none of the values."""

    def __init__(self, name: str, error: ValidationError) -> None:
        count = error.error_count()
        problems = [] if count > _MAX_LISTED else error.errors(include_url=False, include_input=False)
        listed = problems[:MAX_PROBLEMS]
        lines = [f"{name}{''.join(map(_step, each['loc'][1:]))}: {each['msg']}" for each in listed]
        if count > len(listed):
            lines.append(
                f"and {count - len(listed)} more" if listed else f"{name}: {count} fields are invalid"
            )
        super().__init__("; ".join(lines))
        self.depth = max((len(each["loc"]) for each in listed), default=0)
        """The number of steps to the innermost wrong field."""


def _step(place: int | str) -> str:
    return f"[{place}]" if isinstance(place, int) else f".{place[:100]}"


class _JsonType:
    """Validates and converts values of one type.

    `schema` is the core schema of a tuple with one item of the type. All methods raise WrongTypeError.
    """

    Error = WrongTypeError
    """Lets modules that import this one lazily catch the error through an instance."""

    def __init__(self, schema: Any) -> None:
        self._validator = SchemaValidator(schema)
        self._is_strict = any(each.get("strict") is True for each in parts_of(schema))

    def read(self, name: str, body: bytes, parsed: Any) -> Any:
        """Return the value that JSON stands for."""
        # A strict type takes a text for a date only from JSON.
        if self._is_strict or body.count(b",") <= _MAX_PARSED_AGAIN:
            try:
                return self._validator.validate_json(b"[%s]" % body)[0]
            except ValidationError as error:
                if not _is_not_parsed(error):  # Python's parser takes more, such as lone surrogates
                    raise WrongTypeError(name, error) from None
        return self.check(name, parsed)

    def check(self, name: str, value: Any) -> Any:
        """Return an object as this type."""
        try:
            return self._validator.validate_python((value,))[0]
        except ValidationError as error:
            raise WrongTypeError(name, error) from None


def _is_not_parsed(error: ValidationError) -> bool:
    if error.error_count() != 1:
        return False
    [problem] = error.errors(include_url=False, include_input=False)
    return problem["type"] == "json_invalid" and not problem["loc"]


class ArgumentType(_JsonType):
    """The type of a parameter. Use `argument_type` to make one."""

    def __init__(self, schema: Any) -> None:
        self._exact_validator = None
        with _without_own_validators(schema):
            super().__init__(schema)
            if any(each.get("type") == "decimal" for each in parts_of(schema)):
                self._exact_validator = SchemaValidator(with_decimals_from(schema, _as_written))
        self._has_arrays = has_arrays(schema)
        # The schema itself is a tuple around the type.
        collections = sum(each.get("type") in _COLLECTIONS for each in parts_of(schema))
        self._has_collections = self._has_arrays or collections > 1
        has_floats = any(each.get("type") == "float" for each in parts_of(schema))
        self._bytes_per_value = _BYTES_PER_VALUE + _BYTES_PER_FLOAT * has_floats

    def read(self, name: str, body: bytes, parsed: Any) -> Any:
        """Return the value that JSON stands for. A `Decimal` gets all digits of a number.

        pydantic's own parser would round that number to a float first.
        """
        if self._exact_validator is None:
            return super().read(name, body, parsed)
        literals: dict[int, tuple[float, str]] = {}

        def parse_float(text: str) -> float:
            number = float(text)
            literals[id(number)] = number, text
            return number

        with_literals = json.loads(body, parse_float=parse_float)
        if not literals:
            return super().read(name, body, parsed)
        if self._is_strict:  # only the JSON shows whether the strict parts fit
            super().read(name, body, parsed)
        token = _LITERALS.set(literals)
        try:
            return self._exact_validator.validate_python((with_literals,), strict=False)[0]
        except ValidationError as error:
            raise WrongTypeError(name, error) from None
        finally:
            _LITERALS.reset(token)

    def fits(self, body: bytes, parsed: Any) -> bool:
        """Return whether the converted value stays within the memory that a JSON body may take."""
        allowed = FREE_MEMORY_BYTES + MEMORY_PER_BYTE * len(body)
        if self._has_arrays or isinstance(parsed, str) or len(body) * self._bytes_per_value <= allowed:
            return True
        return body.count(b",") * self._bytes_per_value <= allowed

    def read_fields(self, name: str, fields: Sequence[str | bytes]) -> Any:
        """Return the value of a form's fields or files that have one name. Raises WrongTypeError.

        The value is the first of the `_readings` that fits. A type that is no collection gets the last of
        several texts: a checkbox follows a hidden field with its default.
        """
        errors = []
        for body, value in _readings(fields, self._has_arrays):
            try:
                return self.check(name, value) if body is None else self.read(name, body, value)
            except WrongTypeError as error:
                errors.append(error)
        if len(fields) > 1 and not self._has_collections and all(isinstance(each, str) for each in fields):
            return self.read_fields(name, fields[-1:])
        raise max(errors, key=lambda error: error.depth)


def _as_written(value: Any) -> Any:
    """Return a float of the JSON as the `Decimal` of its text. Other values stay as they are."""
    if (literal := _LITERALS.get({}).get(id(value))) is None:
        return value
    try:
        return Decimal(literal[1])
    except ArithmeticError:
        raise ValueError("the exponent is too large") from None


def _readings(fields: Sequence[str | bytes], prefers_json: bool) -> Iterator[tuple[bytes | None, Any]]:
    """Yield what fields may stand for, as JSON and as an object. Files have no JSON.

    A single field is its text, or the JSON in it, or a list of one. Several fields are a list.
    """
    texts = [each for each in fields if isinstance(each, str)]
    if len(texts) < len(fields):
        if len(fields) == 1:
            yield None, fields[0]
        yield None, [*fields]
        return
    as_texts = [(json.dumps(text).encode(), text) for text in texts]
    ways: list[list[tuple[bytes, Any]]] = [as_texts]
    try:
        # An array takes texts, too, but `x=1&x=2` means numbers.
        ways.insert(0 if prefers_json else 1, [(text.encode(), json.loads(text)) for text in texts])
    except (ValueError, RecursionError):
        if prefers_json and len(texts) == 1 and texts[0].lstrip().startswith("["):
            yield as_texts[0]  # `x=[1,2` is a broken array, and not an array of one text
            return
    if len(fields) == 1:
        yield from (way[0] for way in ways)
        if prefers_json and isinstance(ways[0][0][1], list):  # nor is an array with wrong items
            ways.remove(as_texts)
    for way in ways:
        yield b"[%s]" % b",".join(body for body, _ in way), [value for _, value in way]


@contextlib.contextmanager
def _without_own_validators(schema: Any) -> Iterator[None]:
    """Make pydantic follow a schema within models, too. It prefers the validator of a complete model."""
    classes = {each["cls"] for each in parts_of(schema) if each.get("type") in _WITH_FIELDS and "cls" in each}
    complete = [cls for cls in classes if vars(cls).get("__pydantic_complete__")]
    for cls in complete:
        cls.__pydantic_complete__ = False
    try:
        yield
    finally:
        for cls in complete:
            cls.__pydantic_complete__ = True


class ResultType(_JsonType):
    """The type of a result, or of a generator's items. Use `result_type` to make one."""

    def __init__(self, schema: Any) -> None:
        super().__init__(schema)
        self._serializer = SchemaSerializer(schema) if any(map(_has_own_form, parts_of(schema))) else None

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


def _has_own_form(schema: dict[str, Any]) -> bool:
    """Return whether a schema affects how values are serialized: it has fields, or a custom serializer."""
    return schema.get("type") in _WITH_FIELDS or "serialization" in schema


def argument_type(annotation: Any, names: Mapping[str, Any]) -> ArgumentType | None:
    """Return the type of a parameter; None if it allows everything. `names` are from `annotations.names_in`.

    Raises any Exception for a type that pydantic cannot use: classes of the user take part in this.
    """
    schema = argument_schema(annotation, names)
    return None if schema is None else ArgumentType(schema)


def result_type(annotation: Any, names: Mapping[str, Any]) -> ResultType | None:
    """Return the type of a result, as `argument_type` does."""
    schema = result_schema(annotation, names)
    return None if schema is None else ResultType(schema)
