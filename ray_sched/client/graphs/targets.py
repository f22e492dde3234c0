"""Refuses writes that would reach only a copy of an object of the program.

The executor checks the target of `dask.array.store`, because another task may have made that target. Any
object can be one. So a write counts as lost if it changes the data in the target's own pickle: arrays,
bytes, or the numbers in lists and dictionaries.
"""

from __future__ import annotations

import hashlib
import io
import sys
from numbers import Number
from typing import Any, Final

from ray_sched.client.graphs import locks
from ray_sched.errors import InvalidArgumentError
from ray_sched.serialization.pickler import Pickler

_NOT_TO_HDF5: Final = (
    "executors cannot write to an HDF5 file that your program has open: use to_zarr or xarray's to_netcdf, "
    'or persist the array with the client, and then store it within dask.config.set(scheduler="threads")'
)


def is_store(function: Any) -> bool:
    """Return whether a function is the one with which Dask writes a block."""
    return function is getattr(sys.modules.get("dask.array.core"), "load_store_chunk", None)


def checked_store() -> Any:
    """Return the function that replaces Dask's `load_store_chunk` on an executor."""
    return _store


def _store(block: Any, target: Any, *args: Any, **keywords: Any) -> Any:
    from dask.array.core import load_store_chunk

    if locks.is_instance(target, "h5py", "Dataset"):
        raise InvalidArgumentError(_NOT_TO_HDF5)
    if isinstance(target, (list, dict)) or locks.is_instance(target, "numpy", "ndarray"):
        raise _only_a_copy(target)
    before = _digest(target)
    result = load_store_chunk(block, target, *args, **keywords)
    after = _digest(target)
    if before and after and before != after:
        raise _only_a_copy(target)
    return result


def _only_a_copy(target: Any) -> InvalidArgumentError:
    return InvalidArgumentError(
        f"the target of store, of type {type(target).__name__}, has its data in memory, and a task would "
        "write only to a copy: use the array that compute returns, or store into files, as to_zarr does"
    )


class _Digester(Pickler):
    def __init__(self) -> None:
        super().__init__(io.BytesIO())
        self.hash = hashlib.sha256()

    def persistent_id(self, obj: Any) -> int | None:
        if locks.is_instance(obj, "numpy", "ndarray") and not obj.dtype.hasobject:
            self.hash.update(obj.tobytes())
        elif type(obj) in (list, dict):
            self.hash.update("".join(map(repr, _numbers_in(obj))).encode())
            return None
        elif type(obj) in (bytes, bytearray):
            self.hash.update(obj)
        elif not locks.is_lock(obj) and not isinstance(obj, type):
            return None
        return 0


def _numbers_in(container: list[Any] | dict[Any, Any]) -> list[Any]:
    """Return the numbers in a list or a dictionary. Attributes, such as a count of writes, are left out."""
    if isinstance(container, list):
        return [[item] for item in container if isinstance(item, Number)]
    return [item for item in container.items() if isinstance(item[1], Number) and type(item[0]) is not str]


def _digest(target: Any) -> bytes:
    """Return a hash of the arrays, bytes and numbers in an object's pickle."""
    digester = _Digester()
    try:
        digester.dump(target)
    except Exception:  # it has opened a file or a connection
        return b""
    return digester.hash.digest()
