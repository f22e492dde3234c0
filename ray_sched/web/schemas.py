"""Makes the JSON schemas of one function fit for the OpenAPI document.

A class of the user can put anything into its schema. What is not valid is left out, so it describes less, and
the document stays valid for all functions.
"""

from __future__ import annotations

import functools
import json
import re
import warnings
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

OWN: Final = "#/$defs/"
"""The start of a reference within a signature."""
_NAME: Final = re.compile(r"[A-Za-z0-9._-]+")
_WITH_SCHEMA: Final = (
    "additionalProperties", "contains", "contentSchema", "else", "if", "items", "not", "propertyNames",
    "then", "unevaluatedItems", "unevaluatedProperties",
)  # fmt: skip
_WITH_LIST: Final = ("allOf", "anyOf", "oneOf", "prefixItems")
_WITH_NAMES: Final = ("dependentSchemas", "patternProperties", "properties")
_LEFT_OUT: Final = ("definitions", "dependencies", "externalDocs", "xml")
"""Keywords that are dropped from schemas, like those with a `$`, because special rules apply to them."""


@functools.cache
def _validators() -> tuple[Any, Any]:
    """Return the validator of schemas, and the class of validators for default values."""
    from jsonschema import Draft202012Validator, ValidationError, validators  # takes 0.1 s and 4 MB

    def no_format(*given: Any) -> Iterator[ValidationError]:
        yield ValidationError("tools do not agree on what fits a format")

    for_defaults = validators.extend(Draft202012Validator, {"format": no_format})
    return Draft202012Validator(Draft202012Validator.META_SCHEMA), for_defaults


def changed(schema: Any, change: Callable[[dict[str, Any]], dict[str, Any]]) -> Any:
    """Return a copy of a schema in which `change` was applied to each schema, the inner ones first."""
    if not isinstance(schema, dict):
        return schema
    copy = dict(schema)
    for key, part in schema.items():
        if key in _WITH_SCHEMA:
            copy[key] = changed(part, change)
        elif key in _WITH_LIST and isinstance(part, list):
            copy[key] = [changed(each, change) for each in part]
        elif key in _WITH_NAMES and isinstance(part, dict):
            copy[key] = {name: changed(each, change) for name, each in part.items()}
    return change(copy)


def with_references(schema: Any, start: str) -> Any:
    """Return a copy of a cleaned schema in which each `$ref` has the prefix `start` instead of `OWN`."""

    def change(part: dict[str, Any]) -> dict[str, Any]:
        if "$ref" in part:
            part["$ref"] = start + part["$ref"].removeprefix(OWN)
        if mapping := part.get("discriminator", {}).get("mapping"):
            moved = {tag: start + each.removeprefix(OWN) for tag, each in mapping.items()}
            part["discriminator"] = part["discriminator"] | {"mapping": moved}
        return part

    return changed(schema, change)


class Cleaner:
    """Cleans the schemas that share these definitions. All methods may raise RecursionError."""

    def __init__(self, definitions: Mapping[str, Any]) -> None:
        self._of_schemas, self._for_defaults = _validators()
        named = {
            name: each
            for name, each in definitions.items()
            if _NAME.fullmatch(name) and isinstance(each, dict)
        }
        self._references = [OWN + name for name in named]
        self._valid = {name: changed(each, self._valid_part) for name, each in named.items()}
        self.definitions = {
            name: changed(each, self._with_true_default) for name, each in self._valid.items()
        }

    def clean(self, schema: dict[str, Any]) -> Any:
        return changed(changed(schema, self._valid_part), self._with_true_default)

    def _valid_part(self, schema: dict[str, Any]) -> dict[str, Any]:
        kept = {key: part for key, part in schema.items() if self._is_allowed(key, part)}
        # The inner schemas are valid already.
        outer = {key: _without_inner(key, part) for key, part in kept.items()}
        wrong = {error.path[0] for error in self._of_schemas.iter_errors(outer)}
        if "patternProperties" in schema.keys() - (kept.keys() - wrong):
            wrong.add("additionalProperties")
        return {key: part for key, part in kept.items() if key not in wrong}

    def _is_allowed(self, key: str, part: Any) -> bool:
        if key == "$ref":
            return part in self._references
        if key == "discriminator":
            return self._is_discriminator(part)
        if key in ("pattern", "patternProperties"):
            return all(map(_is_pattern, part if isinstance(part, dict) else [part]))
        if key.startswith("$") or key in _LEFT_OUT:
            return False
        return key in (*_WITH_SCHEMA, *_WITH_LIST, *_WITH_NAMES) or _is_json(part)

    def _is_discriminator(self, part: Any) -> bool:
        if not isinstance(part, dict) or part.keys() != {"propertyName", "mapping"}:
            return False
        is_shaped = isinstance(part["propertyName"], str) and isinstance(part["mapping"], dict)
        return is_shaped and all(each in self._references for each in part["mapping"].values())

    def _with_true_default(self, schema: dict[str, Any]) -> dict[str, Any]:
        """Drop a default that does not fit its schema, as in `limit: int = None`."""
        if "default" in schema and not self._for_defaults(schema | {"$defs": self._valid}).is_valid(
            schema["default"]
        ):
            del schema["default"]
        return schema


def _without_inner(key: str, part: Any) -> Any:
    def emptied(each: Any) -> Any:
        return True if isinstance(each, dict) else each

    if key in _WITH_LIST and isinstance(part, list):
        return [*map(emptied, part)]
    if key in _WITH_NAMES and isinstance(part, dict):
        return {name: emptied(each) for name, each in part.items()}
    return emptied(part) if key in _WITH_SCHEMA else part


def _is_pattern(pattern: Any) -> bool:
    """Return whether Python can read a pattern. Few tools know all that pydantic does."""
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            re.compile(pattern)
    except (re.error, TypeError, OverflowError):
        return False
    return True


def _is_json(value: Any) -> bool:
    """Return whether a value has no NaN, no infinity, and nothing that tools would take for a reference."""
    try:
        return '"$ref":' not in json.dumps(value, allow_nan=False)
    except ValueError:
        return False
