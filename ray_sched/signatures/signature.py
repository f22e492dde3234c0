"""How a function is called, as JSON: for callers that do not use Python, and for the web page."""

from __future__ import annotations

import contextlib
import copy
import inspect
import json
import sys
from collections.abc import Callable, Mapping
from types import GenericAlias
from typing import Any, Final, get_args

from ray_sched.core.catalog.function_settings import (
    CLOUDBURST_FUNCTION,
    NATIVE_CLASS,
    NATIVE_FUNCTION,
    Traits,
)
from ray_sched.serialization.values import is_sent_as_bytes
from ray_sched.signatures.annotations import (
    EMPTY,
    alternatives_of,
    callers_signature,
    decorators_parameters,
    doc_of,
    field_of,
    is_generator,
    is_known,
    item_of_generator,
    names_in,
    result_of,
)
from ray_sched.signatures.type_outlines import OutlineReader, OutlineWriter, is_json_constant

SIGNATURES: Final = "ray_sched/signatures/"
"""Prefix of the store keys of signatures. The function's name follows."""

JSON, BYTES, ITEMS, ANYTHING = "json", "bytes", "items", "anything"
"""What a function may send: JSON, bytes or an image, the items of a generator, or any of these."""

_MAX_TEXT: Final = 2000
_VARIADIC: Final = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)


def signature_of(function: Any, names: Mapping[str, Any] | None = None, process: str = "") -> str:
    """Return the signature of a function, or of a tuple `(cls, args)`, as a client registers it.

    It is a JSON object: `text`, as Python writes it; `doc`, the first paragraph of the docstring;
    `parameters`, each with `name`, `kind` (as `inspect.Parameter`), `required` and `schema`; the `result`'s
    schema; the `definitions` to which schemas refer; and what the function `sends`, which a stored signature
    may lack. A schema is empty if the type is not known. A class has `is_class`, too. If a
    decorator takes further arguments, `decorators_parameters` has their names. Functions without a signature
    have "".

    A process that has not imported pydantic writes `outlines` of the types, and `with_schemas` makes the
    schemas later. `names` are those from `names_in`, if they are known. `process` is `Traits.process`.
    """
    names = names_in(function) if names is None else names
    signature = callers_signature(function, names)
    if signature is None:
        return ""
    described: dict[str, Any] = {
        "text": str(signature.replace(parameters=[*map(_as_shown, signature.parameters.values())]))[
            :_MAX_TEXT
        ],
        "doc": " ".join(doc_of(function).partition("\n\n")[0].split())[:_MAX_TEXT],
        "parameters": [_described(parameter) for parameter in signature.parameters.values()],
        "result": {},
        "sends": [ITEMS] if is_generator(function) else _sent_by(signature.return_annotation),
    }
    if process:
        described["process"] = process
    if further := [name for name in decorators_parameters(function) if name not in signature.parameters]:
        described["decorators_parameters"] = further
    result = result_of(signature)
    if described["sends"] == [ITEMS]:
        result = _list_of_items(signature.return_annotation)
    types = [*(each.annotation for each in signature.parameters.values()), result]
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
    """Return the traits of a function by the signature that came with it. Cloudburst clients send none."""
    if not signature:
        return CLOUDBURST_FUNCTION
    try:
        described = json.loads(signature)
        traits = NATIVE_CLASS if "is_class" in described else NATIVE_FUNCTION
        return traits._replace(process=str(described.get("process", "")))
    except (ValueError, TypeError, AttributeError, RecursionError):
        return CLOUDBURST_FUNCTION


def first_takes_bytes(described: Mapping[str, Any]) -> bool:
    """Return whether a body can be the first argument of a parsed signature. This needs no pydantic."""
    return _first_takes(described, "bytes", is_bytes)


def first_takes_text(described: Mapping[str, Any]) -> bool:
    """Return whether the first parameter of a parsed signature is a `str`, alone or in a union."""
    return _first_takes(described, "str", lambda schema: _has(schema, "type", "string"))


def _first_takes(described: Mapping[str, Any], builtin: str, fits: Callable[[Any], bool]) -> bool:
    try:
        first = described["parameters"][0]
        if "outlines" not in described:
            return first["kind"].startswith("POSITIONAL") and fits(first["schema"])
        outline = described["outlines"]["types"][0]
        ways = outline[1:] if outline[0] == "union" else [outline]
        return first["kind"].startswith("POSITIONAL") and ["standard", "builtins", builtin] in ways
    except (LookupError, TypeError):  # any client can write any signature
        return False


def is_bytes(schema: Any) -> bool:
    """Return whether a schema is that of `bytes`, alone or in a union."""
    return _has(schema, "format", "binary")


def _has(schema: Any, keyword: str, value: str) -> bool:
    """Return whether a schema, or a member of its union, has this value for a keyword."""
    if not isinstance(schema, dict):
        return False
    return schema.get(keyword) == value or any(_has(each, keyword, value) for each in schema.get("anyOf", ()))


def _sent_by(annotation: Any) -> list[str]:
    return sorted({_kind_of_result(each) for each in alternatives_of(annotation)})


def _kind_of_result(annotation: Any) -> str:
    if not is_known(annotation):
        return ANYTHING
    if item_of_generator(annotation) is not EMPTY:
        return ITEMS
    is_bytes = annotation in (bytes, bytearray, memoryview) or is_sent_as_bytes(annotation)
    return BYTES if is_bytes else JSON


def _list_of_items(annotation: Any) -> Any:
    """Return the type of all items of a generator. Bytes and images are `data:` URLs there."""
    item = item_of_generator(annotation)
    return list if item is EMPTY or BYTES in _sent_by(item) else GenericAlias(list, item)


def _as_shown(parameter: inspect.Parameter) -> inspect.Parameter:
    """Return a parameter without the long text of its `Field`."""
    if (field := field_of(parameter)) is None:
        return parameter
    default = field.default if field.default is None or is_json_constant(field.default) else ...
    return parameter.replace(annotation=get_args(parameter.annotation)[0], default=default)


def _described(parameter: inspect.Parameter) -> dict[str, Any]:
    field = field_of(parameter)
    default = parameter.default if field is None else field.default
    is_required = default is EMPTY if field is None else field.is_required()
    return {
        "name": parameter.name,
        "kind": parameter.kind.name,
        "required": is_required and parameter.kind not in _VARIADIC,
        "schema": {"default": default} if is_json_constant(default) else {},
    }


def _add_schemas(described: dict[str, Any], types: list[Any], names: Mapping[str, Any]) -> None:
    """Add schemas to a signature. `types` has the parameters' types, and then the result's."""
    from ray_sched.signatures.json_schemas import schemas_of

    schemas, described["definitions"] = schemas_of(types[:-1], types[-1], names)
    described["result"] = schemas.pop()
    for parameter, schema in zip(described["parameters"], schemas, strict=True):
        parameter["schema"] = schema | parameter["schema"]
