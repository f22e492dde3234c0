"""How a function is called, as JSON: for callers that do not use Python, and for the web page."""

from __future__ import annotations

import inspect
import json
import math
import types
import typing
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Generator, Iterator, Sequence
from typing import Any, Final

from ray_sched.code.served import Served
from ray_sched.core.catalog.function_settings import ORIGINAL_FUNCTION, OUR_CLASS, OUR_FUNCTION, Traits

SIGNATURES: Final = "ray_sched/signatures/"
"""The beginning of the keys under which the key-value store has signatures, before a function's name."""

_TYPES: Final = {
    int: "integer",
    float: "number",
    str: "string",
    bool: "boolean",
    list: "array",
    dict: "object",
    type(None): "null",
}
_MAX_TEXT: Final = 2000


def signature_of(function: Any) -> str:
    """Return the signature of a function, or of a tuple `(cls, args)`, as a client registers it.

    It is a JSON object: `text`, as Python writes it; `doc`, the first paragraph of the docstring;
    `parameters`, each with `name`, `kind` (as `inspect.Parameter`), `required` and `schema`; and the
    `result`'s schema. A schema is empty if the type is not known. A class has `is_class`, too. Functions
    without a signature have "".
    """
    left_out = 1  # the library
    is_class = isinstance(function, tuple)
    if is_class:
        function, left_out = function[0].run, 2
    elif getattr(function, "is_plain", False) and hasattr(function, "function"):
        function, left_out = function.function, 0
    signature = _signature(function)
    if signature is None:
        return ""
    if isinstance(function, Served):
        signature = _of_one_item(signature) if function.settings.batch_size else signature
        function = function.__wrapped__
    parameters = list(signature.parameters.values())
    if left_out and parameters and parameters[0].kind != inspect.Parameter.VAR_POSITIONAL:
        parameters = parameters[left_out:]
    text = str(signature.replace(parameters=parameters))
    doc = (inspect.getdoc(function) or "") if inspect.isroutine(function) else ""
    described = {
        "text": text[:_MAX_TEXT],
        "doc": " ".join(doc.partition("\n\n")[0].split())[:_MAX_TEXT],
        "parameters": [_described(parameter) for parameter in parameters],
        "result": schema_of(signature.return_annotation),
    }
    return json.dumps({**described, "is_class": True} if is_class else described)


def traits_in(signature: bytes) -> Traits:
    """Return the traits of a function by the signature that came with it. Original clients send none."""
    if not signature:
        return ORIGINAL_FUNCTION
    try:
        return OUR_CLASS if "is_class" in json.loads(signature) else OUR_FUNCTION
    except (ValueError, TypeError, RecursionError):
        return ORIGINAL_FUNCTION


def _signature(function: Callable[..., Any]) -> inspect.Signature | None:
    for evaluates in (True, False):  # annotations may name what exists for type checkers only
        try:
            return inspect.signature(function, eval_str=evaluates)
        except Exception:
            continue
    return None


def _of_one_item(signature: inspect.Signature) -> inspect.Signature:
    """Return how the callers of a batch function call it."""
    parameters = [
        each.replace(annotation=_item_of(each.annotation)) for each in signature.parameters.values()
    ]
    return signature.replace(parameters=parameters, return_annotation=_item_of(signature.return_annotation))


def _item_of(annotation: Any) -> Any:
    """Return the type of a list's items, without the exceptions that stand for failed ones."""
    if typing.get_origin(annotation) not in (list, Sequence) or not typing.get_args(annotation):
        return inspect.Parameter.empty
    item = typing.get_args(annotation)[0]
    if typing.get_origin(item) not in (typing.Union, types.UnionType):
        return item
    results = [each for each in typing.get_args(item) if BaseException not in getattr(each, "__mro__", ())]
    return typing.Union[tuple(results)] if results else item  # noqa: UP007  # their number varies


def _described(parameter: inspect.Parameter) -> dict[str, Any]:
    schema = schema_of(parameter.annotation)
    default = parameter.default
    is_variadic = parameter.kind in (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
    if type(default) in (int, str, bool) or (type(default) is float and math.isfinite(default)):
        schema["default"] = default
    return {
        "name": parameter.name,
        "kind": parameter.kind.name,
        "required": default is inspect.Parameter.empty and not is_variadic,
        "schema": schema,
    }


def schema_of(annotation: Any) -> dict[str, Any]:
    """Return the JSON schema of a type; an empty one, which allows everything, for unknown types."""
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if origin in (typing.Union, types.UnionType):
        schemas = [schema_of(argument) for argument in arguments]
        return {"anyOf": schemas} if all(schemas) else {}
    if origin in (list, Iterator, Generator, AsyncIterator, AsyncGenerator) and arguments:
        return {"type": "array", "items": schema_of(arguments[0])}
    if origin is dict:
        return {"type": "object", "additionalProperties": schema_of(arguments[1])}
    known = _TYPES.get(annotation) if isinstance(annotation, type) else None
    if annotation is None:
        known = "null"
    return {"type": known} if known else {}
