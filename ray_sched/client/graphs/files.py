"""The open files in a graph. An executor opens each of them anew for a task.

HDF5 and netCDF keep parts of an open file in memory. So a file that tasks write is open in one process
at a time: the program closes it, and each task opens and closes it while it has the file's lock.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from functools import partial
from typing import Any, Final

from ray_sched.client.graphs import locks, xarray_internals
from ray_sched.runtime import placeholders

_DRIVERS_FOR_PATHS: Final = ("sec2", "stdio", "windows", "direct")
"""The HDF5 drivers for one file on disk. The others use memory, a Python object, or several files."""
_ONLY_A_COPY: Final = (
    "executors cannot share {} with your program: use a path that all executors have, or persist the data "
    'with the client, and then write it within dask.config.set(scheduler="threads")'
)

Reducer = Callable[[Any, set[str]], Any]
"""Returns how to pickle an object, and adds the names of the locks that its task needs."""

_at_end: Final[ContextVar[contextlib.ExitStack]] = ContextVar("at_end")


@contextlib.contextmanager
def closed_afterwards() -> Iterator[None]:
    """Close the files for writing that are unpickled within the block."""
    with contextlib.ExitStack() as at_end, placeholders.using(_at_end, at_end):
        yield


def reducer_for(obj: Any) -> Reducer | None:
    """Return the `Reducer` for an object; None if its class has no open files."""
    return next((each for kind, each in _REDUCERS.items() if locks.is_instance(obj, *kind)), None)


def _reduce_manager(manager: Any, names: set[str]) -> Any:
    """Close a file that xarray writes, and add its lock. The manager reopens the file when needed."""
    if not xarray_internals.is_for_writing(manager):
        return NotImplemented
    names.add(locks.of_file(xarray_internals.path_of_manager(manager)))
    manager.close()
    return _manager_for_task, (type(manager), manager.__getstate__())


def _manager_for_task(kind: Any, state: Any) -> Any:
    manager = kind.__new__(kind)
    manager.__setstate__(state)
    _at_end.get().callback(manager.close)
    return manager


def _reduce_hdf5(item: Any, names: set[str]) -> Any:
    """Pickle a file, group or data set of h5py by its path, so that tasks can read it."""
    file = item.file
    if file.driver not in _DRIVERS_FOR_PATHS or item.name is None:
        raise TypeError(f"executors cannot open {item!r}: save it under a name, or read it into an array")
    is_written = file.mode != "r"
    if is_written:
        file.flush()
    name = None if locks.is_instance(item, "h5py", "File") else item.name
    return _open_hdf5, (os.path.abspath(file.filename), name, is_written)


def _open_hdf5(path: str, name: str | None, is_written: bool) -> Any:
    """Open an HDF5 object for reading. h5py closes the file when nothing refers to it.

    If the program may write the file, HDF5 has locked it, so locking is turned off here.
    """
    import h5py

    file = h5py.File(path, "r", locking=False if is_written else None)
    return file if name is None else file[name]


def _reduce_file_object(manager: Any, names: set[str]) -> Any:
    """Refuse writes through xarray's manager for files in memory, in Python objects and at URLs."""
    if xarray_internals.is_for_writing(manager):
        raise TypeError(_ONLY_A_COPY.format("a netCDF file that has no local path"))
    return NotImplemented


def _refuse_writable(what: str, file: Any, names: set[str]) -> Any:
    if getattr(file, "_zmode", getattr(file, "mode", "r")) != "r":
        raise TypeError(_ONLY_A_COPY.format(what))
    return NotImplemented


def _refuse_memory(file_system: Any, names: set[str]) -> Any:
    raise TypeError(_ONLY_A_COPY.format("the file system memory://"))


_REDUCERS: Final[dict[tuple[str, str], Reducer]] = {
    ("xarray.backends.file_manager", "CachingFileManager"): _reduce_manager,
    ("xarray.backends.file_manager", "PickleableFileManager"): _reduce_file_object,
    # xarray's managers pickle a netCDF 3 file only if it has no path.
    ("scipy.io", "netcdf_file"): partial(_refuse_writable, "a netCDF file that has no local path"),
    ("h5py", "HLObject"): _reduce_hdf5,
    # Each process would write its own list of the archive's files.
    ("zarr.storage", "ZipStore"): partial(_refuse_writable, "a ZIP file that is open for writing"),
    ("fsspec.implementations.memory", "MemoryFileSystem"): _refuse_memory,
}
