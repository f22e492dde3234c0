"""Gives each task of a joblib batch its own large arrays, without copying them.

The tasks come in one pickle, so they have the same objects. Each task gets a copy of those arguments that
contain large arrays. In that copy, an array is another copy-on-write mapping of its file.
"""

from __future__ import annotations

import contextlib
import io
import pickle
import sys
from collections.abc import Iterator, Sequence
from typing import Any

from ray_sched.blobs import shared_files
from ray_sched.code.captured import is_code
from ray_sched.serialization import arrays
from ray_sched.serialization.pickler import Pickler

Task = tuple[Any, Sequence[Any], dict[str, Any]]
"""A function, its arguments, and its keyword arguments."""


def with_private_arrays(tasks: Sequence[Task]) -> Iterator[Task]:
    """Yield the tasks, each when it is needed."""
    if arrays.classes() and _has_large_array(tasks):
        has_array: dict[int, bool] = {}
        for task in tasks[:-1]:
            function, args, keywords = task
            given = {id(each): each for each in (function, *args, *keywords.values())}
            has_array.update({key: _has_large_array(given[key]) for key in given.keys() - has_array.keys()})
            kept = {key for key in given if not has_array[key]}
            yield task if len(kept) == len(given) else _copied(task, kept)
        tasks = tasks[-1:]
    yield from tasks


def _is_large_array(obj: Any) -> bool:
    is_numeric = issubclass(type(obj), arrays.classes()) and not obj.dtype.hasobject
    return is_numeric and obj.nbytes >= arrays.LARGE_BYTES and not arrays.writes_to_file(obj)


def _has_large_array(obj: Any) -> bool:
    finder = _Finder()
    with contextlib.suppress(Exception):  # what cannot be pickled here cannot be copied either
        finder.dump(obj)
        return finder.has_found
    return False


class _Finder(Pickler):
    has_found = False

    def __init__(self) -> None:
        super().__init__(io.BytesIO(), 5)

    def reducer_override(self, obj: Any) -> Any:
        if obj is not int and (is_code(obj) or arrays.is_array(obj) or _is_large_array(obj)):
            self.has_found |= _is_large_array(obj)
            return int, ()
        return NotImplemented


class _Copier(Pickler):
    """A pickler for copying a task. It omits large arrays and `kept` objects, and records substitutes."""

    def __init__(self, file: io.BytesIO, kept: set[int]) -> None:
        super().__init__(file, 5)
        self.objects: dict[int, tuple[Any, Any]] = {}
        """By id: the original, which keeps its id, and its substitute."""
        self._kept = kept
        self._mappings: dict[int, memoryview] = {}

    def persistent_id(self, obj: Any) -> int | None:
        key = id(obj)
        if key not in self.objects:
            if arrays.is_array(obj) and _is_large_array(obj):  # the pickle copies subclasses
                self.objects[key] = obj, self._private(obj)
            elif key in self._kept or is_code(obj) or arrays.writes_to_file(obj):
                self.objects[key] = obj, obj
            else:
                return None
        return key

    def _private(self, array: Any) -> Any:
        mapping = arrays.mapping_of(array)
        if mapping is not None:
            with contextlib.suppress(OSError):  # the cache has dropped the file
                if id(mapping) not in self._mappings:
                    self._mappings[id(mapping)] = shared_files.map_again(mapping)
                place = self._mappings[id(mapping)], arrays.offset_in(mapping, array), array.strides
                return sys.modules["numpy"].ndarray.__new__(type(array), array.shape, array.dtype, *place)
        return array.copy("K")


class _Loader(pickle.Unpickler):
    def __init__(self, file: io.BytesIO, objects: dict[int, tuple[Any, Any]]) -> None:
        super().__init__(file)
        self._objects = objects

    def persistent_load(self, key: int) -> Any:
        return self._objects[key][1]


def _copied(task: Task, kept: set[int]) -> Task:
    """Return a copy of a task, in which the objects with the ids `kept` stay the same."""
    copier = _Copier(file := io.BytesIO(), kept)
    copier.dump(task)
    file.seek(0)
    copy: Task = _Loader(file, copier.objects).load()
    return copy
