"""From Python 3.14 on, annotations are evaluated when they are read.

That fails if one of them names what only type checkers import. This module then gives that annotation as a
string, as `from __future__ import annotations` does.
"""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Callable
from functools import partial
from operator import attrgetter
from types import FunctionType
from typing import Any, Final, get_args

_NAME: Final = re.compile(r"(?<![.\w])\w+")

if sys.version_info < (3, 14):

    def read_signature(function: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
        return inspect.signature(function, follow_wrapped=follow_wrapped)

    def with_readable_annotations(function: FunctionType) -> FunctionType:
        return function

    def lazy_attributes(cls: type) -> dict[str, Any]:
        return {}

    def attributes_as_text(cls: type) -> dict[str, Any]:
        return {}

    LAZY_REDUCERS: dict[type, Callable[[Any], Any]] = {}

else:
    from annotationlib import (
        Format,
        ForwardRef,
        annotations_to_string,
        call_annotate_function,
        get_annotations,
    )

    def _reduce_forward_reference(reference: Any) -> Any:
        """Pickle only the variables that a forward reference names.

        A dataclass keeps one for a type that is defined later, and it has all variables of the script.
        """
        text, variables = reference.__forward_arg__, reference.__globals__
        state = {"__owner__": _current(reference.__owner__), "__extra_names__": reference.__extra_names__}
        if variables is not None:
            state["__globals__"] = {
                name: variables[name] for name in _NAME.findall(text) if name in variables
            }
        make = partial(
            ForwardRef, module=reference.__forward_module__, is_class=reference.__forward_is_class__
        )
        return make, (text,), (None, state)

    def _current(owner: Any) -> Any:
        """Return the class that has replaced an owner, as attrs does for slots; None for a local class."""
        if not isinstance(owner, type):
            return owner
        try:
            return attrgetter(owner.__qualname__)(sys.modules[owner.__module__])
        except (AttributeError, KeyError):
            return None

    LAZY_REDUCERS: dict[type, Callable[[Any], Any]] = {ForwardRef: _reduce_forward_reference}

    def _evaluable(read: Callable[[Format], dict[str, Any]]) -> dict[str, Any]:
        """Return annotations as values, and as strings where they cannot be evaluated."""
        values = read(Format.FORWARDREF)
        return {
            name: text if _has_forward_reference(values[name]) else values[name]
            for name, text in read(Format.STRING).items()
        }

    def _has_forward_reference(annotation: Any) -> bool:
        parts = annotation if type(annotation) is list else get_args(annotation)
        return type(annotation) is ForwardRef or any(map(_has_forward_reference, parts))

    def lazy_attributes(cls: type) -> dict[str, Any]:
        """Return a class's `__annotations__` as an attribute, if cloudpickle would leave them out.

        Reading them from the class would cache them there, which counts as a change of the class.
        """
        annotate = vars(cls).get("__annotate_func__")
        if annotate is None or "__annotations_cache__" in vars(cls):
            return {}
        try:
            return {"__annotations__": annotate(Format.VALUE)}
        except Exception:
            return {"__annotations__": _evaluable(partial(call_annotate_function, annotate, owner=cls))}

    def attributes_as_text(cls: type) -> dict[str, Any]:
        """Return a class's `__annotations__` as an attribute, unevaluated. This does not change the class."""
        members = vars(cls)
        if annotate := members.get("__annotate_func__"):
            return {"__annotations__": call_annotate_function(annotate, Format.STRING, owner=cls)}
        known = members.get("__annotations__") or members.get("__annotations_cache__", {})
        return {"__annotations__": annotations_to_string(known)}

    def read_signature(function: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
        """Return a function's signature. Raises as `inspect.signature`, but not because of annotations."""
        try:
            return inspect.signature(function, follow_wrapped=follow_wrapped)
        except Exception:
            return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.STRING)

    def with_readable_annotations(function: FunctionType) -> FunctionType:
        """Return the function, or a copy of it if its `__annotations__` raise an error."""
        try:
            get_annotations(function)
        except Exception:
            copy = FunctionType(
                function.__code__, function.__globals__, function.__name__, function.__defaults__,
                function.__closure__, function.__kwdefaults__,
            )  # fmt: skip
            for name in "__module__", "__qualname__", "__doc__", "__dict__":
                setattr(copy, name, getattr(function, name))
            copy.__annotations__ = _evaluable(lambda format: get_annotations(function, format=format))
            return copy
        return function
