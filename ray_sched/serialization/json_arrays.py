"""NumPy's arrays and pandas' data frames, from and to parsed JSON.

An array is a list, with a further level for each dimension. A data frame is a list of rows. A few bytes of
JSON can describe a huge table that is mostly empty, so the functions here check sizes before they allocate.
"""

from __future__ import annotations

import importlib
import types
from collections.abc import Callable
from typing import Any, Final, NamedTuple

MAX_COLUMNS: Final = 10_000
_MAX_PADDING: Final = 1_000_000
"""The cells or characters that may be added to fill a table, beyond as many as were sent."""
_NUMBERS: Final = {bool, int, float, types.NoneType}
_SCALAR: Final = ["number", "string", "boolean", "null"]
_DESCRIBED_DIMENSIONS: Final = 4
"""A schema allows any items in further dimensions."""


class ArrayClass(NamedTuple):
    """A class whose objects can be made from JSON."""

    make: Callable[[Any, Any], Any]
    """Takes parsed JSON, and a NumPy type of the items or None. Raises ValueError."""
    taken: dict[str, Any]
    """The JSON schema of an argument."""
    sent: dict[str, Any]
    """The JSON schema of a result."""


def name_of(cls: Any) -> str:
    """Return the name under which `ARRAY_CLASSES` has a class. This needs no import of its package."""
    return f"{str(getattr(cls, '__module__', '')).partition('.')[0]}.{getattr(cls, '__name__', '')}"


def _array(given: Any, item_type: Any) -> Any:
    import numpy as np

    if not isinstance(given, list):
        raise ValueError("Input should be a JSON array")
    objects = np.array(given, dtype=object)
    kinds = set(map(type, objects.ravel()))
    if kinds == {str}:
        lengths = np.fromiter(map(len, objects.ravel()), np.int64)
        _check_padding(int(lengths.sum()) + len(lengths), int(lengths.max()) * len(lengths), "texts")
    elif not kinds <= _NUMBERS:
        raise ValueError("Input should have only numbers or only strings, in rows of equal length")
    del objects  # it is as large as the array
    if item_type is None and types.NoneType in kinds:
        item_type = np.float64
    if item_type is not None and kinds == {str} and np.dtype(item_type).kind in "biufc":
        raise ValueError("Input should have numbers")
    try:
        with np.errstate(all="raise", under="ignore"):
            array = np.array(given, dtype=item_type)
    except (ValueError, TypeError, ArithmeticError, DeprecationWarning):  # NumPy 1 warns of an overflow
        array = None
    # NumPy cuts off fractions, may wrap large integers around, and keeps huge ones as objects.
    if array is not None and item_type is not None and array.dtype.kind in "biu":
        array = array if (array == np.array(given)).all() else None
    if array is None or (array.dtype.kind == "O" and item_type is None):
        raise ValueError(f"Input should have items that fit {np.dtype(item_type or np.int64)}")
    return array


def _series(given: Any, item_type: Any) -> Any:
    if not isinstance(given, list):
        raise ValueError("Input should be a JSON array")
    return importlib.import_module("pandas").Series(given)


def _frame(given: Any, item_type: Any) -> Any:
    if isinstance(given, list) and all(isinstance(row, dict) for row in given):
        columns = len({name for row in given for name in row})
        _check_padding(sum(map(len, given)), columns * len(given), "rows")
    elif isinstance(given, dict) and all(isinstance(column, list) for column in given.values()):
        columns = len(given)
        if len(set(map(len, given.values()))) > 1:
            raise ValueError("Input should have columns of equal length")
    else:
        raise ValueError("Input should be a list of rows, or an object with a list for each column")
    if columns > MAX_COLUMNS:
        raise ValueError(f"Input should have at most {MAX_COLUMNS} columns")
    return importlib.import_module("pandas").DataFrame(given)


def _check_padding(sent: int, needed: int, what: str) -> None:
    if needed > 2 * sent + _MAX_PADDING:
        raise ValueError(f"Input should have {what} of similar length: these would need too much memory")


_ROWS: Final = {"type": "array", "items": {"type": "object"}}
_COLUMNS: Final = {"type": "object", "additionalProperties": {"type": "array"}}
ARRAY_CLASSES: Final = {
    # An array without dimensions is a single value.
    "numpy.ndarray": ArrayClass(_array, {"type": "array"}, {"type": ["array", *_SCALAR]}),
    "pandas.Series": ArrayClass(_series, {"type": "array"}, {"type": "array"}),
    "pandas.DataFrame": ArrayClass(_frame, {"anyOf": [_ROWS, _COLUMNS]}, _ROWS),
}


def item_schema(item_type: Any) -> dict[str, Any]:
    """Return the JSON schema of the values that fit a NumPy type."""
    import numpy as np

    kind = np.dtype(item_type).kind
    if kind in ("i", "u"):
        limits = np.iinfo(item_type)
        return {"type": "integer", "minimum": limits.min, "maximum": limits.max}
    if kind in ("f", "c"):
        most = float(np.finfo(item_type).max) if np.finfo(item_type).bits < 64 else None
        return {"type": ["number", "null"]} | ({"minimum": -most, "maximum": most} if most else {})
    return {"type": {"b": "boolean", "U": "string", "S": "string"}.get(kind, _SCALAR)}


def array_schema(item_type: Any) -> dict[str, Any]:
    """Return the JSON schema of an array argument. It cannot say that rows must have equal lengths."""
    schema: dict[str, Any] = {"type": "array", "items": {}}
    for _ in range(_DESCRIBED_DIMENSIONS):
        schema = {"type": "array", "items": {"anyOf": [item_schema(item_type), schema]}}
    return schema


def scalar_of(cls: Any, given: Any) -> Any:
    """Return a JSON value as one of NumPy's scalars, such as `float32`. Raises ValueError."""
    if isinstance(given, list):
        raise ValueError("Input should be a single value")
    return _array([given], cls)[0]


def is_pandas(obj: Any) -> bool:
    """Return whether an object is a data frame or a series."""
    return any(name_of(cls) in ("pandas.DataFrame", "pandas.Series") for cls in type(obj).__mro__)


def is_missing(obj: Any) -> bool:
    """Return whether an object is pandas' `NA` or `NaT`."""
    return name_of(type(obj)) in ("pandas.NAType", "pandas.NaTType")


def rows_of(table: Any) -> list[Any]:
    """Return the rows of a data frame, or the items of a series. Missing values become None.

    The index of a data frame becomes a column, unless it only numbers the rows. Raises TypeError.
    """
    if table.ndim == 2:
        if any(name is not None for name in table.index.names) or table.index.dtype.kind not in "iu":
            table = table.reset_index(allow_duplicates=True)
        if not table.columns.is_unique or len(set(map(str, table.columns))) < len(table.columns):
            raise TypeError("a data frame has duplicate column names: rename one, or drop its index")
    objects = table.astype(object).where(table.notna(), None)
    rows: list[Any] = objects.to_dict("records") if table.ndim == 2 else objects.tolist()
    return rows
