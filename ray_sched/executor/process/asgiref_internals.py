"""All knowledge of how asgiref's `Local` stores its attributes, such as Django's time zone and cache clients.

A `Local` has no public way to list its attributes, or to pass them to another thread. Each one has a context
variable. In asgiref 3.8 to 3.11, the value is a dictionary. In later versions, it is an object with that
dictionary and the id of a thread, and all other threads see no attributes.
"""

from __future__ import annotations

import contextvars
import threading
from typing import Any


def attributes_in(variable: contextvars.ContextVar[Any], value: Any) -> dict[str, Any] | None:
    """Return the attributes of the `Local` that owns a context variable; None for any other variable."""
    if variable.name != "asgiref.local":
        return None
    return value if type(value) is dict else getattr(value, "data", None)


def with_attributes(value: Any, attributes: dict[str, Any]) -> Any:
    """Return a value like that of a `Local`'s variable, with other attributes and for the present thread."""
    return attributes if type(value) is dict else type(value)(threading.get_ident(), attributes)


def adopt_locals() -> None:
    """Make the attributes in the present context visible, after that context has moved to this thread."""
    for variable, value in contextvars.copy_context().items():
        if attributes := attributes_in(variable, value):
            variable.set(with_attributes(value, attributes))
