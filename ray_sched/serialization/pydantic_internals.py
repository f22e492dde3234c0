"""What pickles need of pydantic's private names: for generic models, and for `validate_call`."""

from __future__ import annotations

import pickle
import sys
from typing import Any, Final

_FOR_BUILDING: Final = ("ns_resolver", "config_wrapper")


def made_from(cls: type) -> tuple[Any, tuple[Any, ...]] | None:
    """Return `(Box, (int,))` for the model `Box[int]`; None for other classes."""
    generic = vars(cls).get("__pydantic_generic_metadata__")
    return (generic["origin"], generic["args"]) if generic and generic.get("origin") else None


def register(cls: type, origin: type, arguments: tuple[Any, ...]) -> None:
    """Let `origin[arguments]` return a class. Raises UnpicklingError if pydantic has no way to do that."""
    store = getattr(sys.modules.get("pydantic._internal._generics"), "set_cached_generic_type", None)
    if store is None:
        raise pickle.UnpicklingError(
            f"{cls.__name__} refers to itself, and cannot be sent with this pydantic: move it into a module"
        )
    store(origin, arguments, cls, origin, arguments)


def _reduce_validated_call(wrapper: Any) -> Any:
    """Pickle the validators of `validate_call`. What has built them holds all variables of the script."""
    if not wrapper.__pydantic_complete__:
        wrapper._create_validators()
    state = {name: getattr(wrapper, name) for name in wrapper.__slots__ if name not in _FOR_BUILDING}
    return object.__new__, (type(wrapper),), (None, state)


REDUCERS: Final = {"pydantic._internal._validate_call": _reduce_validated_call}
"""By the module of an object's class, because importing the class would take long."""
