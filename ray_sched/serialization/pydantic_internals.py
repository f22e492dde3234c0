"""What pickles need of pydantic's private names: for models, and for `validate_call`."""

from __future__ import annotations

import sys
from contextlib import suppress
from types import GenericAlias
from typing import Annotated, Any, Final, ForwardRef, Literal, get_args, get_origin

_FOR_BUILDING: Final = ("ns_resolver", "config_wrapper")


def complete(cls: Any) -> None:
    """Resolve the forward references of a model, as its first use does. Before, no pickle loads."""
    if vars(cls).get("__pydantic_complete__") is False:
        with suppress(Exception):
            cls.model_rebuild(raise_errors=False)


def without_validators(cls: type) -> type:
    """Return a class that was just created for a pickle, ready for its state.

    A model is created without its fields. pydantic 2.11 would use that model's validator and serializer in
    place of those in the pickle, and drop the values of these fields.
    """
    for name in vars(cls).keys() & {"__pydantic_validator__", "__pydantic_serializer__"}:
        type.__delattr__(cls, name)
    return cls


def made_from(cls: type) -> tuple[Any, tuple[Any, ...]] | None:
    """Return `(Box, (int,))` for the model `Box[int]`; None for other classes.

    `Box["Item"]` is such another class, because each version of a script has its own `Item`.
    """
    generic = vars(cls).get("__pydantic_generic_metadata__")
    if not generic or not generic.get("origin") or any(map(_has_text, generic["args"])):
        return None
    return generic["origin"], generic["args"]


def may_be_in_arguments(cls: type, arguments: tuple[Any, ...]) -> bool:
    """Return whether the fields of a generic model's arguments may lead back to that model."""
    schema = vars(cls).get("__pydantic_core_schema__")
    if type(schema) is not dict:  # the model is incomplete
        return True
    if schema["type"] != "definitions":  # it is not recursive
        return False
    with suppress(Exception):  # an argument may have no schema of its own
        schema = sys.modules["pydantic"].TypeAdapter(GenericAlias(tuple, arguments)).core_schema
        return type(schema) is not dict or _names(schema, cls, set())
    return True


def _names(schema: Any, cls: type, seen: set[int]) -> bool:
    if type(schema) not in (dict, list, tuple) or id(schema) in seen:
        return schema is cls
    seen.add(id(schema))
    return any(_names(part, cls, seen) for part in (schema.values() if type(schema) is dict else schema))


def _has_text(annotation: Any) -> bool:
    if (origin := get_origin(annotation)) is None:
        return isinstance(annotation, (str, ForwardRef))
    parts = get_args(annotation)[: 1 if origin is Annotated else None]
    return origin is not Literal and any(map(_has_text, parts))


def registered(origin: type, arguments: tuple[Any, ...]) -> type | None:
    """Return the class that `origin[arguments]` has returned in this process, if any."""
    found: type | None = _of_generics("get_cached_generic_type_late")(origin, arguments, origin, arguments)
    return found


def register(cls: type) -> None:
    """Let `Box[int]` return an unpickled class if it is that model, and the first one."""
    if (generic := made_from(cls)) and registered(*generic) is None:
        _of_generics("set_cached_generic_type")(*generic, cls, *generic)


def _of_generics(name: str) -> Any:
    function = getattr(sys.modules.get("pydantic._internal._generics"), name, None)
    if function is None:
        raise ImportError("ray_sched cannot load a generic model with this version of pydantic")
    return function


def _reduce_validated_call(wrapper: Any) -> Any:
    """Pickle the validators of `validate_call`. What has built them holds all variables of the script."""
    if not wrapper.__pydantic_complete__:
        wrapper._create_validators()
    state = {name: getattr(wrapper, name) for name in wrapper.__slots__ if name not in _FOR_BUILDING}
    return object.__new__, (type(wrapper),), (None, state)


REDUCERS: Final = {"pydantic._internal._validate_call": _reduce_validated_call}
"""By the module of an object's class, because importing the class would take long."""
