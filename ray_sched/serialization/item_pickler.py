"""Pickles many small values, such as the items of a map, and examines what they have in common only once.

Each pickle continues from a memo whose entries are the *common values*: the classes and functions that
earlier pickles have named, and what the caller adds. A prefix loads those that the pickle uses, so each
pickle can be loaded alone.
"""

from __future__ import annotations

import pickle
import sys
from collections.abc import Callable
from functools import partial
from operator import methodcaller
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any, Final

from ray_sched.serialization import arrays, own_modules, pickling

MAX_NAMES: Final = 32
"""Each common value adds three bytes to the pickles that do not use it."""
_START: Final = pickle.PROTO + b"\x05"
_KEEP: Final = pickle.MEMOIZE + pickle.POP
_UNUSED: Final = pickle.NONE + _KEEP
_reduce_ordinary: Final = methodcaller("__reduce_ex__", 5)


class _NotBuiltinError(Exception):
    """Ends a pickle that has begun without `ByValuePickler.dump`."""


class _LimitedFile:
    """A file that refuses large pickles."""

    def __init__(self, max_bytes: int) -> None:
        self.parts: list[Any] = []
        self._max_bytes = max_bytes

    def write(self, part: Any) -> None:
        if len(part) + (sum(map(len, self.parts)) if self.parts else 0) > self._max_bytes:
            raise ValueError("the value belongs into a file")
        self.parts.append(part)


class ItemPickler(pickling.ByName):
    """A base class for picklers of many small values. Use it in one thread at a time."""

    def __init__(self, max_bytes: int, *, keeps_files: bool) -> None:
        super().__init__(5, _refuse_if_large, _LimitedFile(max_bytes), keeps_files=keeps_files)
        self.common: dict[int, tuple[int, Any]] = {}
        """The memo from which each pickle continues."""
        self._opcodes: dict[bytes, bytes] = {}
        """For each common value: the opcode that uses it, and those that put it into the memo."""
        self._names: list[Any] = []
        """The classes and functions that become common values before the next pickle."""
        self._reduced: dict[int, tuple[Any, Any]] = {}
        """By id: each class and function that is pickled without its code, with its reduce value."""
        self._reducers: dict[type, Callable[[Any], Any]] = {}
        """The known reducers by class. Looking for one is slow."""
        self.has_only_builtins = True
        """Whether all values so far had only the types that pickle handles itself."""
        own_modules.find()

    def set_common(self, obj: Any, opcodes: bytes) -> None:
        """Let the next pickles load an object with opcodes that push it, and leave the memo as it is."""
        index, _ = self.common.setdefault(id(obj), (len(self.common), obj))
        self._opcodes[_get(index)] = opcodes + _KEEP

    def may_use(self, obj: Any, body: bytes) -> bool:
        """Return False if the result of `dumps_item` certainly does not use a common value."""
        return body.find(_get(self.common[id(obj)][0])) >= 0

    def dumps_item(self, obj: Any) -> bytes:
        """Return an object's pickle without its prefix: see `completed`.

        Raises ValueError if it is too large or has code without a name, and what pickling it raises.
        """
        if self._names:
            self._add_names()
        self.memo: Any = self.common  # `clear_memo` would keep the size of the largest one
        try:
            if self.has_only_builtins:  # `dump` would double the time, and makes no difference for them
                pickle.Pickler.dump(self, obj)
            else:
                self.dump(obj)
            return b"".join(self.file.parts)
        except _NotBuiltinError:
            self.file.parts.clear()
            return self.dumps_item(obj)
        finally:
            self.file.parts.clear()

    def completed(self, body: bytes) -> bytes:
        """Return the latest result of `dumps_item` with its prefix."""
        if not self._opcodes:
            return body
        prefix = _START
        for use, opcodes in self._opcodes.items():
            prefix += opcodes if body.find(use) >= 0 else _UNUSED
        return prefix + body

    def _add_names(self) -> None:
        for obj in self._names:
            module, name = obj.__module__, obj.__qualname__
            if len(self.common) < MAX_NAMES and pickling.find_in(sys.modules.get(module), name) is obj:
                self.set_common(obj, pickling.global_opcode(module, name))
        self._names.clear()

    def reduce_code(self, obj: Any) -> Any:
        """Return the reduce value for a function, a class or a module. Subclasses name further ones."""
        reduced = super().reducer_override(obj)
        if _is_by_value(reduced):
            raise ValueError("the code would be pickled by value")
        return reduced

    def reduce_object(self, obj: Any) -> Any:
        """Return the reduce value for another object. After NotImplemented, its class may not come again."""
        return super().reducer_override(obj)

    def reducer_override(self, obj: Any) -> Any:
        if (reducer := self._reducers.get(kind := type(obj))) is not None:
            return reducer(obj)
        if (known := self._reduced.get(id(obj))) is not None:
            return known[1]
        if self.has_only_builtins:
            self.has_only_builtins = False
            raise _NotBuiltinError
        is_builtin_function = kind is BuiltinFunctionType and type(obj.__self__) is ModuleType
        has_own_reducer = kind in self.dispatch_table
        if is_builtin_function or isinstance(obj, (type, FunctionType, ModuleType, pickling.CACHED)):
            reduced = self.reduce_code(obj)
            if not _is_by_value(reduced):
                self._reduced[id(obj)] = obj, reduced
            if (reduced is NotImplemented and not has_own_reducer) or type(reduced) is str:
                self._names.append(obj)
            return reduced
        reduced = self.reduce_object(obj)
        if reduced is NotImplemented and not has_own_reducer:
            if kind in arrays.classes():
                self._reducers[kind] = partial(_reduce_array, self.keeps_files)
            elif kind is not object and not callable(obj) and not isinstance(obj, arrays.classes()):
                self._reducers[kind] = _reduce_ordinary
        return reduced


def _reduce_array(keeps_files: bool, array: Any) -> Any:
    reduced = arrays.reduce(array, 5, keeps_files)
    return _reduce_ordinary(array) if reduced is NotImplemented else reduced


def _get(index: int) -> bytes:
    return pickle.BINGET + bytes([index])


def _is_by_value(reduced: Any) -> bool:
    """Return whether the reduce value of a function or class has its code, which is in the state."""
    return type(reduced) is tuple and len(reduced) > 2


def _refuse_if_large(buffer: pickle.PickleBuffer) -> bool:
    if buffer.raw().nbytes >= arrays.LARGE_BYTES:
        raise ValueError("the array belongs into a file")
    return True
