"""pydantic's core schemas of annotations, adapted for HTTP calls.

The schema of an argument makes arrays and data frames, refuses every other class that pydantic does not know,
and stops at the first wrong item of a collection. The schema of a result leaves such classes unchecked.

Import this module only where it is needed: calls from Python do not load pydantic.
"""

from __future__ import annotations

import contextlib
import functools
import json
import logging
import sys
import typing
from collections.abc import Callable, Iterator, Mapping
from types import GenericAlias
from typing import Annotated, Any, Final, NamedTuple

from pydantic import ConfigDict, TypeAdapter
from pydantic_core import PydanticCustomError, core_schema

from ray_sched.serialization.json_arrays import ARRAY_CLASSES, array_schema, item_schema, name_of, scalar_of
from ray_sched.serialization.values import json_of
from ray_sched.signatures.annotations import UNIONS, is_known

logger = logging.getLogger(__name__)

_CONFIG: Final = ConfigDict(arbitrary_types_allowed=True)
_UNKNOWN: Final = ("is-instance", "is-subclass", "callable")
_COLLECTIONS: Final = ("list", "tuple", "set", "frozenset", "dict")
_NO_SCHEMAS: Final = ("default", "metadata", "serialization", "expected", "members")
"""The parts of a core schema that take no part in checking."""


def argument_schema(annotation: Any, names: Mapping[str, Any]) -> Any:
    """Return the core schema of a tuple with one argument; None if the annotation allows everything.

    `names` are the variables from `annotations.names_in`.
    """
    if not is_known(annotation):
        return None
    try:
        schema = _schema_of(annotation, names)
    except Exception as error:  # classes of the user take part in this
        logger.warning("HTTP calls are only partially validated against %.200r: %.500s", annotation, error)
        schema = _schema_of(_usable(annotation, names), names)
    return _unless_any(_for_argument(schema, _Place(_item_type_in(annotation))))


def result_schema(annotation: Any, names: Mapping[str, Any]) -> Any:
    """Return the core schema of a tuple with one result, as `argument_schema` does."""
    try:
        return _unless_any(_for_result(_schema_of(annotation, names))) if is_known(annotation) else None
    except Exception as error:
        logger.warning("results of HTTP calls are not validated against %.200r: %.500s", annotation, error)
        return None


def parts_of(schema: Any) -> Iterator[dict[str, Any]]:
    """Yield a core schema and all schemas within it."""
    if type(schema) is dict:
        yield schema
    if type(schema) in (dict, list, tuple):
        for each in schema.values() if type(schema) is dict else schema:
            yield from parts_of(each)


def _schema_of(annotation: Any, names: Mapping[str, Any]) -> Any:
    # Only within another type do dataclasses take a configuration.
    within: Any = GenericAlias(tuple, (annotation,))
    adapter: TypeAdapter[Any] = TypeAdapter(within, config=_CONFIG)
    adapter.rebuild(force=bool(names), _types_namespace=names)
    return adapter.core_schema


def _unless_any(schema: Any) -> Any:
    return None if schema.get("items_schema") == [{"type": "any"}] else schema


def _usable(annotation: Any, names: Mapping[str, Any]) -> Any:
    """Simplify an annotation until pydantic accepts it. Unsupported parts become plain class checks."""
    with contextlib.suppress(Exception):
        _schema_of(annotation, names)
        return annotation
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    cls = origin or annotation
    if origin is Annotated:
        return _usable(arguments[0], names)
    if origin in UNIONS:
        return typing.Union[tuple(_usable(each, names) for each in arguments)]  # noqa: UP007
    if not isinstance(cls, type) or getattr(cls, "_is_protocol", False):
        return Any
    if hasattr(cls, "__total__"):  # a TypedDict
        return dict
    if arguments and cls.__module__ in ("builtins", "collections", "collections.abc"):
        with contextlib.suppress(Exception):
            usable = GenericAlias(
                cls, tuple(each if each is ... else _usable(each, names) for each in arguments)
            )
            _schema_of(usable, names)
            return usable
    return Annotated[cls, _OnlyInstances()]


class _OnlyInstances:
    """Marks a class as one that pydantic does not know."""

    def __get_pydantic_core_schema__(self, cls: Any, handler: Any) -> Any:
        return core_schema.is_instance_schema(cls)


def _with_parts(schema: Any, adapt: Callable[[Any], Any], kept: tuple[str, ...] = _NO_SCHEMAS) -> Any:
    """Return a copy of a schema, of a list of schemas, or of fields by name, with adapted parts."""
    if type(schema) in (list, tuple):
        return type(schema)(map(adapt, schema))
    if type(schema) is not dict:
        return schema
    return {key: each if _kind(schema) and key in kept else adapt(each) for key, each in schema.items()}


def _kind(schema: Any) -> str:
    kind = schema.get("type") if type(schema) is dict else None
    return kind if isinstance(kind, str) else ""


def _replaced(schema: dict[str, Any], other: Any, described: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return `other` as the replacement for the `schema` of a class that pydantic does not know.

    It keeps the reference, serializer and metadata of `schema`. `described` is its JSON schema.
    """
    kept = {key: schema[key] for key in ("ref", "serialization", "metadata") if key in schema}
    if described and not kept.get("metadata"):
        kept["metadata"] = {"pydantic_js_updates": dict(described)}
    return {**other, **kept}


def _with_usual_collections(schema: Any) -> Any:
    """Let a TypedDict keep further keys. Make an `Iterable` a list, so that it is checked at once."""
    if _kind(schema) == "generator":
        return schema | {"type": "list"}
    if _kind(schema) == "typed-dict" and schema.get("extra_behavior") in (None, "ignore"):
        return schema | {"extra_behavior": "allow"}
    return schema


# --- arguments ---


class _Place(NamedTuple):
    """The context of a nested schema: its array item type, and the class that encloses it."""

    item_type: Any
    """The type of the items of arrays, as in `NDArray[np.float32]`; None if there is none."""
    cls: Any = None
    """The class whose fields these are."""
    is_in_model: bool = False
    """Whether this is inside a pydantic model, whose own configuration then applies."""


def _for_argument(schema: Any, place: _Place) -> Any:
    kind = _kind(schema)
    if kind in _UNKNOWN:
        described = _described(schema.get("cls"), place.item_type)
        make = functools.partial(_made, schema, place.item_type)
        return _replaced(schema, core_schema.no_info_plain_validator_function(make), described)
    if kind == "function-after" and _is_foreign(schema["schema"]):  # the user's function may make the object
        check = functools.partial(_made, schema["schema"], None)
        unchecked = {**schema, "schema": core_schema.any_schema()}
        return core_schema.no_info_after_validator_function(check, unchecked, ref=unchecked.pop("ref", None))
    if kind in ("model", "dataclass", "typed-dict"):
        place = _Place(None, schema.get("cls"), place.is_in_model or kind == "model")
    elif kind == "dataclass-field":
        place = _of_field(place, schema["name"])
    elif type(schema) is dict and not kind:  # fields by name
        return {name: _for_argument(each, _of_field(place, name)) for name, each in schema.items()}
    adapted = _with_parts(schema, functools.partial(_for_argument, place=place))
    if not place.is_in_model:
        adapted = _with_usual_collections(adapted)
    if _kind(adapted) in _COLLECTIONS:  # an error takes a hundred times the memory of a wrong item
        adapted["fail_fast"] = True
    return adapted


def _described(cls: Any, item_type: Any) -> dict[str, Any] | None:
    """Return the JSON schema of an argument whose class pydantic does not know."""
    if _is_scalar(cls):
        return item_schema(cls)
    if name_of(cls) == "numpy.ndarray" and item_type is not None:
        return array_schema(item_type)
    known = ARRAY_CLASSES.get(name_of(cls))
    return None if known is None else known.taken


def has_arrays(schema: Any) -> bool:
    """Return whether the schema of an argument makes an array or a data frame."""
    makers = [each.get("function") for each in parts_of(schema)]
    return any(
        getattr(each, "func", None) is _made and not _is_foreign(each.args[0]) for each in makers if each
    )


def _is_foreign(schema: Any) -> bool:
    return _kind(schema) in _UNKNOWN and name_of(schema.get("cls")) not in ARRAY_CLASSES


def _of_field(place: _Place, name: Any) -> _Place:
    with contextlib.suppress(Exception):  # the class may have no such field, or its hints name unknown things
        return place._replace(item_type=_item_type_in(typing.get_type_hints(place.cls)[name]))
    return place


_WIDEST: dict[str, str] = {
    "numpy.floating": "float64",
    "numpy.complexfloating": "complex128",
    "numpy.integer": "int64",
    "numpy.signedinteger": "int64",
    "numpy.unsignedinteger": "uint64",
}
"""The type of items for each of NumPy's abstract types."""


def _item_type_in(annotation: Any) -> Any:
    """Return the NumPy type of items that an annotation names; None unless there is exactly one."""
    found, left = set(), [annotation]
    while left:
        if _is_scalar(each := left.pop()):
            found.add(each)
        elif widest := _WIDEST.get(name_of(each)):
            found.add(getattr(sys.modules["numpy"], widest))
        left += typing.get_args(each)
    return found.pop() if len(found) == 1 else None


def _is_scalar(cls: Any) -> bool:
    """Return whether a class is one of NumPy's scalars, and not an abstract one such as `floating`."""
    numpy = sys.modules.get("numpy")
    return numpy is not None and isinstance(cls, type) and cls in numpy.sctypeDict.values()


def _made(schema: dict[str, Any], item_type: Any, given: Any) -> Any:
    """Return a value as an object of a class that pydantic does not know. Raises PydanticCustomError."""
    cls = schema.get("cls")
    if schema["type"] == "is-instance" and isinstance(given, schema["cls"]):
        return given
    try:
        if (known := ARRAY_CLASSES.get(name_of(cls))) is not None:
            return known.make(given, item_type)
        if schema["type"] == "is-instance" and _is_scalar(cls):
            return scalar_of(cls, given)
    except ValueError as error:
        raise PydanticCustomError("array_type", "{reason}", {"reason": str(error)}) from None
    raise PydanticCustomError(
        "unknown_class",
        "An HTTP request cannot provide an instance of {name}: accept bytes or JSON values, and create "
        "the object in the function",
        {"name": getattr(cls, "__name__", "") if schema["type"] == "is-instance" else "type or Callable"},
    )


def with_decimals_from(schema: Any, convert: Callable[[Any], Any]) -> Any:
    """Return a copy of a schema in which each value for a `Decimal` first passes through `convert`."""
    if _kind(schema) != "decimal":
        return _with_parts(schema, functools.partial(with_decimals_from, convert=convert))
    inner = {**schema}
    return core_schema.no_info_before_validator_function(convert, inner, ref=inner.pop("ref", None))


# --- results ---


def _for_result(schema: Any) -> Any:
    kind = _kind(schema)
    if kind == "model":  # its own configuration holds
        return schema
    if kind in _UNKNOWN:
        known = ARRAY_CLASSES.get(name_of(schema.get("cls")))
        return _replaced(schema, core_schema.any_schema(), known and known.sent)
    adapted = _with_usual_collections(_with_parts(schema, _for_result, (*_NO_SCHEMAS, "python_schema")))
    if kind in ("set", "frozenset"):
        adapted.setdefault("serialization", _SORTED)
    elif kind == "dataclass":
        with_subclasses = functools.partial(_with_own_fields, schema["cls"])
        adapted.setdefault("serialization", core_schema.wrap_serializer_function_ser_schema(with_subclasses))
    return adapted


def _with_own_fields(annotated: type, value: Any, serialize: Callable[[Any], Any]) -> Any:
    """Serialize a dataclass. An instance of a subclass of `annotated` keeps its additional fields."""
    is_of_subclass = isinstance(value, annotated) and type(value) is not annotated
    return json.loads(json_of(value)) if is_of_subclass else serialize(value)


def _sorted(items: Any, serialize: Callable[[Any], Any]) -> Any:
    listed = serialize(items)
    with contextlib.suppress(TypeError):
        return sorted(listed)
    return listed


_SORTED: Final = core_schema.wrap_serializer_function_ser_schema(_sorted)
