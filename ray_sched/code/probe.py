"""Finds out whether a value can be pickled, without keeping its pickle."""

from __future__ import annotations

import math
import pickle
from multiprocessing.connection import Connection
from types import FunctionType
from typing import Any

from ray_sched.runtime.placeholders import using
from ray_sched.serialization import pickling


class Probe(pickling.ByName):
    """A pickler for one use. It skips functions and classes, and stops beyond `max_bytes`."""

    def __init__(self, max_bytes: float = math.inf) -> None:
        file = _Limited(max_bytes)
        super().__init__(pickle.HIGHEST_PROTOCOL, file.write, file)

    def can_pickle(self, value: Any) -> bool:
        try:
            with using(pickling.met_code, None):
                self.dump(value)
        except Exception:
            return False
        return True

    def reducer_override(self, obj: Any) -> Any:
        refuse_connection(obj)
        is_code = issubclass(type(obj), (FunctionType, type, pickling.CACHED))
        return (int, ()) if is_code and obj is not int else super().reducer_override(obj)


class _Limited:
    def __init__(self, max_bytes: float) -> None:
        self._left_bytes = max_bytes

    def write(self, content: Any) -> None:
        self._left_bytes -= memoryview(content).nbytes
        if self._left_bytes < 0:
            raise MemoryError


def refuse_connection(obj: Any) -> None:
    if issubclass(type(obj), Connection):  # its pickle would have the number of a file of this process
        raise pickle.PicklingError
