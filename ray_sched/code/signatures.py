"""How a function is called, as JSON: for callers that do not use Python, and for the web page."""

from __future__ import annotations

import contextlib
import copy
import inspect
import json
import sys
from collections.abc import Mapping
from typing import Any, Final

from ray_sched.code.annotations import EMPTY, callers_signature, doc_of, is_known, names_in, result_of
from ray_sched.code.type_outlines import OutlineReader, OutlineWriter, is_json_constant
from ray_sched.core.catalog.function_settings import ORIGINAL_FUNCTION, OUR_CLASS, OUR_FUNCTION, Traits

SIGNATURES: Final = "ray_sched/signatures/"
"""Prefix of the store keys of signatures. The function's name follows."""

_MAX_TEXT: Final = 2000
_VARIADIC: Final = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)


def signature_of(function: Any, names: Mapping[str, Any] | None = None) -> str:
    """Return the signature of a function, or of a tuple `(cls, args)`, as a client registers it.

    It is a JSON object: `text`, as Python writes it; `doc`, the first paragraph of the docstring;
    `parameters`, each with `name`, `kind` (as `inspect.Parameter`), `required` and `schema`; the `result`'s
    schema; and the `definitions` to which schemas refer. A schema is empty if the type is not known. A class
    has `is_class`, too. Functions without a signature have "".

    A process that has not imported pydantic writes `outlines` of the types, and `with_schemas` makes the
    schemas later. `names` are those from `names_in`, if they are known.
    """
    names = names_in(function) if names is None else names
    signature = callers_signature(function, names)
    if signature is None:
        return ""
    described: dict[str, Any] = {
        "text": str(signature)[:_MAX_TEXT],
        "doc": " ".join(doc_of(function).partition("\n\n")[0].split())[:_MAX_TEXT],
        "parameters": [_described(parameter) for parameter in signature.parameters.values()],
        "result": {},
    }
    types = [*(each.annotation for each in signature.parameters.values()), result_of(signature)]
    if any(map(is_known, types)) and "pydantic" in sys.modules:
        _add_schemas(described, types, names)
    elif any(map(is_known, types)):
        writer = OutlineWriter(names)
        with contextlib.suppress(Exception):  # no annotation keeps a function from being registered
            described["outlines"] = {"types": [*map(writer.outline, types)], "classes": writer.classes}
    return json.dumps({**described, "is_class": True} if isinstance(function, tuple) else described)


def with_schemas(described: dict[str, Any]) -> dict[str, Any]:
    """Return a parsed signature with schemas in place of its outlines."""
    described = copy.deepcopy(described)
    if (outlines := described.pop("outlines", None)) is not None:
        with contextlib.suppress(Exception):  # any client can write any signature
            reader = OutlineReader(outlines["classes"])
            _add_schemas(described, [*map(reader.type_of, outlines["types"])], {})
    return described


def traits_in(signature: bytes) -> Traits:
    """Return the traits of a function by the signature that came with it. Original clients send none."""
    if not signature:
        return ORIGINAL_FUNCTION
    try:
        return OUR_CLASS if "is_class" in json.loads(signature) else OUR_FUNCTION
    except (ValueError, TypeError, RecursionError):
        return ORIGINAL_FUNCTION


def _described(parameter: inspect.Parameter) -> dict[str, Any]:
    return {
        "name": parameter.name,
        "kind": parameter.kind.name,
        "required": parameter.default is EMPTY and parameter.kind not in _VARIADIC,
        "schema": {"default": parameter.default} if is_json_constant(parameter.default) else {},
    }


def _add_schemas(described: dict[str, Any], types: list[Any], names: Mapping[str, Any]) -> None:
    """Add schemas to a signature. `types` has the parameters' types, and then the result's."""
    from ray_sched.code.json_types import schemas_of

    schemas, described["definitions"] = schemas_of(types[:-1], types[-1], names)
    described["result"] = schemas.pop()
    for parameter, schema in zip(described["parameters"], schemas, strict=True):
        parameter["schema"] = schema | parameter["schema"]
