"""From Python 3.14 on, annotations are evaluated when they are read.

That fails if one of them names what only type checkers import. This module then gives all annotations of the
function as strings, as `from __future__ import annotations` does.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from types import FunctionType
from typing import Any

if sys.version_info < (3, 14):

    def read_signature(function: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
        return inspect.signature(function, follow_wrapped=follow_wrapped)

    def with_readable_annotations(function: FunctionType) -> FunctionType:
        return function

    def lazy_attributes(cls: type) -> dict[str, Any]:
        return {}

    def attributes_as_text(cls: type) -> dict[str, Any]:
        return {}

else:
    from annotationlib import Format, annotations_to_string, call_annotate_function, get_annotations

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
            return {"__annotations__": call_annotate_function(annotate, Format.STRING, owner=cls)}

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
            copy.__annotations__ = get_annotations(function, format=Format.STRING)
            return copy
        return function
