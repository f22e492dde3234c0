"""Accepts the numbers of other libraries, such as NumPy's, wherever the API takes a number."""

from __future__ import annotations

import numbers
import operator
from typing import Any


def plain_number(value: Any) -> Any:
    """Return an integer as an `int`, and another real number as a `float`. Other values stay as they are.

    A `bool` and NumPy's `timedelta64` are no numbers here, although they are registered as integers.
    """
    if isinstance(value, bool) or not isinstance(value, numbers.Real):
        return value
    if not isinstance(value, numbers.Integral):
        return float(value)
    return operator.index(value) if hasattr(value, "__index__") else value
