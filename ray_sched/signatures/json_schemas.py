"""The JSON schemas of a function's parameters and result.

The schema of a result allows everything that `to_json_value` writes, which is more than pydantic says.
Import this module only where it is needed: calls from Python do not load pydantic.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Mapping
from typing import Any, Final

from pydantic.json_schema import GenerateJsonSchema, JsonSchemaMode

from ray_sched.signatures.core_schemas import argument_schema, result_schema

_LOCAL_TIME: Final = r"\d\d:\d\d:\d\d(\.\d+)?$"
_NULL: Final = {"type": "null"}


class _Schemas(GenerateJsonSchema):
    ignored_warning_kinds = {"skipped-choice", "non-serializable-default"}  # noqa: RUF012

    def handle_invalid_for_json_schema(self, schema: Any, error_info: str) -> dict[str, Any]:
        return {}

    def field_title_should_be_set(self, schema: Any) -> bool:
        return False

    @property
    def _is_result(self) -> bool:
        return self.mode == "serialization"

    def float_schema(self, schema: Any) -> dict[str, Any]:
        """Allow null in a float result, because NaN and infinity are sent as null."""
        found = super().float_schema(schema)
        is_bounded = all(
            math.isfinite(schema.get(closed, schema.get(opened, math.inf)))
            for closed, opened in (("ge", "gt"), ("le", "lt"))
        )
        if self._is_result and schema.get("allow_inf_nan", True) and not is_bounded:
            found["type"] = ["number", "null"]
        return found

    def decimal_schema(self, schema: Any) -> dict[str, Any]:
        """Allow any string as a decimal result, because pydantic's pattern rejects exponents (`1E+3`)."""
        return {"type": "string"} if self._is_result else super().decimal_schema(schema)

    def datetime_schema(self, schema: Any) -> dict[str, Any]:
        return self._or_local(super().datetime_schema(schema), schema, r"^\d{4}-\d\d-\d\dT" + _LOCAL_TIME)

    def time_schema(self, schema: Any) -> dict[str, Any]:
        return self._or_local(super().time_schema(schema), schema, "^" + _LOCAL_TIME)

    def _or_local(self, found: dict[str, Any], schema: Any, pattern: str) -> dict[str, Any]:
        """Allow a result without a time zone. The formats of JSON Schema require one."""
        if not self._is_result or "format" not in found or schema.get("tz_constraint") == "aware":
            return found
        return {"anyOf": [found, {"type": "string", "pattern": pattern}]}

    def timedelta_schema(self, schema: Any) -> dict[str, Any]:
        """Use a pattern for a timedelta result: the format `duration` allows no sign and no fractions."""
        found = super().timedelta_schema(schema)
        return {"type": "string", "pattern": "^-?P"} if self._is_result and "format" in found else found

    def set_schema(self, schema: Any) -> dict[str, Any]:
        return self._of_set(super().set_schema(schema))

    def frozenset_schema(self, schema: Any) -> dict[str, Any]:
        return self._of_set(super().frozenset_schema(schema))

    def _of_set(self, found: dict[str, Any]) -> dict[str, Any]:
        """Drop `uniqueItems` for a set in a result: NaN and infinity, for example, have the same JSON."""
        return {key: each for key, each in found.items() if not self._is_result or key != "uniqueItems"}

    def default_schema(self, schema: Any) -> dict[str, Any]:
        """Allow null for a result's field such as `limit: int = None`, because defaults are not checked."""
        found = super().default_schema(schema)
        if not self._is_result or schema.get("default", ...) is not None or _NULL in found.get("anyOf", ()):
            return found
        return {"anyOf": [{key: each for key, each in found.items() if key != "default"}, _NULL]}


def schemas_of(
    parameters: list[Any], result: Any, names: Mapping[str, Any]
) -> tuple[list[dict[str, Any]], dict[str, Any]]:
    """Return the JSON schemas of the parameters and then the result, and their shared definitions.

    The schemas refer to definitions as `#/$defs/NAME`. The schema of an unknown type is empty.
    """
    inputs: list[tuple[int, JsonSchemaMode, Any]] = []
    for place, annotation in enumerate([*parameters, result]):
        is_result = place == len(parameters)
        with contextlib.suppress(Exception):  # classes of the user take part in this
            if (schema := (result_schema if is_result else argument_schema)(annotation, names)) is not None:
                inputs.append((place, "serialization" if is_result else "validation", schema))
    schemas: list[dict[str, Any]] = [{} for _ in range(len(parameters) + 1)]
    try:
        found, definitions = _Schemas().generate_definitions(inputs)
    except Exception:
        return schemas, {}
    for (place, _), described in found.items():
        schemas[place] = described["prefixItems"][0]
    return schemas, {str(name): each for name, each in definitions.items()}
