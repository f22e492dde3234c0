"""The pickler of ray_sched.

ray_sched pickles some objects in another way than cloudpickle does. These rules apply only to `Pickler` and
its subclasses, so the program's own `pickle` and `cloudpickle` write what they write without ray_sched.
"""

from __future__ import annotations

import importlib
import io
import pickle
from collections import ChainMap
from collections.abc import Callable
from functools import cached_property
from types import CellType, FunctionType
from typing import Any, ClassVar, Final

import cloudpickle

from ray_sched.serialization import cloudpickle_internals
from ray_sched.serialization.cloudpickle_internals import ByValuePickler
from ray_sched.serialization.lazy_annotations import LAZY_REDUCERS, with_readable_annotations

REDUCERS: Final[dict[type, Callable[[Any], Any]]] = {**LAZY_REDUCERS}
"""By type: the reducers that take precedence over those of cloudpickle and `copyreg`."""
_PRIVATE_PATHLIB: Final = "pathlib._local"
"""Python 3.13 defines the path classes in this module, which earlier versions do not have."""
initialized: Final[dict[str, Any]] = {}
"""On an executor: the script's global variables that the initializer has made. Each process has its own."""


class Pickler(ByValuePickler):
    """Pickles the program's own code by value, and applies `REDUCERS`."""

    dispatch_table: ClassVar[Any] = ChainMap(REDUCERS, *cloudpickle.Pickler.dispatch_table.maps)

    def reducer_override(self, obj: Any) -> Any:
        if type(obj) is type and obj.__module__ == _PRIVATE_PATHLIB:
            return getattr, (importlib.import_module("pathlib"), obj.__name__)
        try:
            reduced = super().reducer_override(obj)
        except Exception:  # cloudpickle reads a function's annotations, which may raise since Python 3.14
            if type(obj) is not FunctionType or (readable := with_readable_annotations(obj)) is obj:
                raise
            reduced = super().reducer_override(readable)
        if initialized and type(obj) is FunctionType and reduced is not NotImplemented:
            cloudpickle_internals.remove_globals(reduced, initialized)
        if type(obj) is not FunctionType or not obj.__closure__ or reduced is NotImplemented:
            return reduced
        # cloudpickle gives each function its own empty cells, so closures would not share their variables.
        make, (*arguments, empty), *rest = reduced
        pairs = zip(obj.__closure__, empty, strict=True)
        cells = tuple(self._cells.setdefault(id(pair[0]), pair)[1] for pair in pairs)
        return make, (*arguments, cells), *rest

    @cached_property
    def _cells(self) -> dict[int, tuple[CellType, CellType]]:
        """By id: each cell that was met, and the empty one that stands for it in the pickle."""
        return {}


def dumps(obj: Any) -> bytes:
    """Return an object's pickle. Raises what pickling it raises."""
    file = io.BytesIO()
    Pickler(file, pickle.HIGHEST_PROTOCOL).dump(obj)
    return file.getvalue()


def module_of(obj: Any) -> str:
    """Return the name of the module of a class or function, as all versions of Python know it."""
    return "pathlib" if obj.__module__ == _PRIVATE_PATHLIB else str(obj.__module__)


class Nowhere:
    """A file for a pickler that is only to walk through objects. It counts the bytes."""

    size = 0

    def write(self, content: Any) -> None:
        self.size += len(content)
