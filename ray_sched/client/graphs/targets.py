"""Refuses writes that would reach only a copy of an object of the program.

The executor checks the target of `dask.array.store`, because another task may have made that target. Any
object can be one. So a write counts as lost if it changes the arrays or bytes in the target's own pickle.
"""

from __future__ import annotations

import hashlib
import io
import sys
from typing import Any, Final

import cloudpickle

from ray_sched.client.graphs import locks
from ray_sched.errors import BadMessageError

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
        raise BadMessageError(_NOT_TO_HDF5)
    if isinstance(target, (list, dict)) or locks.is_instance(target, "numpy", "ndarray"):
        raise _only_a_copy(target)
    before = _digest(target)
    result = load_store_chunk(block, target, *args, **keywords)
    after = _digest(target)
    if before and after and before != after:
        raise _only_a_copy(target)
    return result


def _only_a_copy(target: Any) -> BadMessageError:
    return BadMessageError(
        f"the target of store, of type {type(target).__name__}, has its data in memory, and a task would "
        "write only to a copy: use the array that compute returns, or store into files, as to_zarr does"
    )


class _Digester(cloudpickle.Pickler):  # type: ignore[misc]
    def __init__(self) -> None:
        super().__init__(io.BytesIO())
        self.hash = hashlib.sha256()

    def persistent_id(self, obj: Any) -> int | None:
        if locks.is_instance(obj, "numpy", "ndarray"):
            self.hash.update(obj.tobytes())
        elif type(obj) in (bytes, bytearray):
            self.hash.update(obj)
        elif not locks.is_lock(obj) and not isinstance(obj, type):
            return None
        return 0


def _digest(target: Any) -> bytes:
    """Return a hash of the arrays and bytes in an object's pickle."""
    digester = _Digester()
    try:
        digester.dump(target)
    except Exception:  # it has opened a file or a connection
        return b""
    return digester.hash.digest()
