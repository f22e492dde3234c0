"""The pickler of ray_sched, and all that depends on cloudpickle's private names.

ray_sched pickles some objects in another way than cloudpickle does. These rules apply only to `Pickler` and
its subclasses, so the program's own `pickle` and `cloudpickle` write what they write without ray_sched.
"""

from __future__ import annotations

import importlib
import io
import pickle
import sys
from collections import ChainMap
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from types import FunctionType, ModuleType
from typing import Any, ClassVar, Final

import cloudpickle

from ray_sched.serialization import own_modules
from ray_sched.serialization.lazy_annotations import with_readable_annotations

REDUCERS: Final[dict[type, Callable[[Any], Any]]] = {}
"""By type: the reducers that take precedence over those of cloudpickle and `copyreg`."""
_PRIVATE_PATHLIB: Final = "pathlib._local"
"""Python 3.13 defines the path classes in this module, which earlier versions do not have."""
_is_dumping: Final = ContextVar("is_dumping", default=False)
_is_executor = False


class Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    """Pickles the functions and classes of the program's own modules with their code."""

    dispatch_table: ClassVar[Any] = ChainMap(REDUCERS, *cloudpickle.Pickler.dispatch_table.maps)

    def dump(self, obj: Any) -> None:
        before = _is_dumping.set(True)
        try:
            super().dump(obj)
        finally:
            _is_dumping.reset(before)

    def reducer_override(self, obj: Any) -> Any:
        if type(obj) is type and obj.__module__ == _PRIVATE_PATHLIB:
            return getattr, (importlib.import_module("pathlib"), obj.__name__)
        try:
            return super().reducer_override(obj)
        except Exception:  # cloudpickle reads a function's annotations, which may raise since Python 3.14
            if type(obj) is not FunctionType or (readable := with_readable_annotations(obj)) is obj:
                raise
        return super().reducer_override(readable)


def dumps(obj: Any) -> bytes:
    """Return an object's pickle. Raises what pickling it raises."""
    file = io.BytesIO()
    Pickler(file, pickle.HIGHEST_PROTOCOL).dump(obj)
    return file.getvalue()


def module_of(obj: Any) -> str:
    """Return the name of the module of a class or function, as all versions of Python know it."""
    return "pathlib" if obj.__module__ == _PRIVATE_PATHLIB else str(obj.__module__)


def use_in_executor() -> None:
    """Let every use of cloudpickle in this process include the code of the program's modules.

    The processes that a function starts cannot import these modules: only the executor has them.
    """
    global _is_executor
    _is_executor = True


def switch_class(cls: type, is_wanted: Callable[[type], bool]) -> None:
    """Let further pickles of a class load as the wanted one of its earlier copies, or as a new copy.

    cloudpickle loads all pickles of a class as one class. Fallback: it still does.
    """
    with suppress(AttributeError, KeyError), _internals._DYNAMIC_CLASS_TRACKER_LOCK:
        ids, classes = _internals._DYNAMIC_CLASS_TRACKER_BY_CLASS, _internals._DYNAMIC_CLASS_TRACKER_BY_ID
        class_id = ids[cls]
        del classes[class_id]
        classes.update((each, copy) for copy, each in ids.items() if each == class_id and is_wanted(copy))


def _is_by_value(module: ModuleType) -> bool:
    if (_is_executor or _is_dumping.get()) and own_modules.is_own(module.__name__):
        return True
    return bool(_is_registered(module))


# `register_pickle_by_value` is public, but would apply to the program's own pickles, too.
_internals: Final = sys.modules[cloudpickle.Pickler.__module__]
try:
    _is_registered: Final = _internals._is_registered_pickle_by_value
except AttributeError:
    raise ImportError(
        f"ray_sched does not work with cloudpickle {cloudpickle.__version__}: install cloudpickle 3.1"
    ) from None
vars(_internals)["_is_registered_pickle_by_value"] = _is_by_value
