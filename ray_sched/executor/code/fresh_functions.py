"""Lets each call start with the objects that were sent with its function, as they were sent.

An executor keeps functions loaded. A call may change what its function carries: the object of a bound method,
the arguments of `functools.partial`, default values, and variables of enclosing functions. So each call gets
a copy of these. Large arrays share their memory with the copy until one of them is written to.

What exists once in a process stays from call to call: modules, classes, global variables, and results that
`functools.cache` keeps. So does everything that a function carries if it takes more than `MAX_BYTES` besides
arrays, such as a model: copying it would take longer than the call.
"""

from __future__ import annotations

import dis
import functools
import inspect
import io
import mmap
import os
import pickle
import weakref
from collections.abc import Callable, Sequence
from contextlib import suppress
from types import BuiltinFunctionType, CellType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any, Final

from ray_sched.blobs.shared_files import ALIGNMENT, LARGE_BYTES, only_part_of
from ray_sched.code.captured import is_imported

MAX_BYTES: Final = 1 << 16
_CACHED: Final = type(functools.cache(len))
_NOT_CHANGED: Final = frozenset(
    (int, float, complex, str, bytes, bool, type(None), type(...), tuple, frozenset)
).union((BuiltinFunctionType, CellType, FunctionType, MethodType, functools.partial))
"""Types of objects that calls cannot change. They may contain some that calls can change."""
_ASSIGN: Final = ("STORE_DEREF", "DELETE_DEREF")


def fresh(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function whose calls do not see what earlier ones have changed in the objects that it carries.

    This is the same function if it carries nothing that can be changed, or too much for copies.
    """
    body, buffers = _Limited(MAX_BYTES), list[memoryview]()

    def keep(buffer: pickle.PickleBuffer) -> bool:
        """Return whether the buffer stays in the pickle."""
        raw = buffer.raw()
        if raw.nbytes >= LARGE_BYTES:
            buffers.append(raw)
        return raw.nbytes < LARGE_BYTES

    pickler = _Pickler(body, 5, buffer_callback=keep)
    try:
        pickler.dump(function)
        if not pickler.can_change:
            return function
        content, kept, memory = body.getvalue(), pickler.kept, _Memory(buffers)
        copy: Callable[..., Any] = _Unpickler(content, kept, memory.copies()).load()
        if copy is function:  # only its name was pickled
            return copy
    except Exception:  # it is too large, or cannot be pickled a second time
        return function

    def call(*args: Any, **keywords: Any) -> Any:
        return _Unpickler(content, kept, memory.copies()).load()(*args, **keywords)

    vars(call).update(getattr(function, "__dict__", {}) if isinstance(function, FunctionType) else {})
    with suppress(ValueError, TypeError):  # some functions have no signature
        call.__signature__ = inspect.signature(function)  # type: ignore[attr-defined]
    return call


class _Limited(io.BytesIO):
    def __init__(self, max_bytes: int) -> None:
        super().__init__()
        self._max_bytes = max_bytes

    def write(self, content: Any) -> int:
        if self.tell() + len(content) > self._max_bytes:
            raise OverflowError
        return super().write(content)


class _Kept:
    """Stands for an object that all copies share."""

    def __init__(self, value: object) -> None:
        self.value = value


class _Pickler(pickle.Pickler):
    def __init__(self, *args: Any, **keywords: Any) -> None:
        super().__init__(*args, **keywords)
        self.kept: list[object] = []
        """What all copies share. The pickle has their positions."""
        self.can_change = False
        """Whether there is anything else that a call can change."""

    def persistent_id(self, obj: Any) -> int | None:
        if type(obj) is _Kept:
            obj = obj.value
        elif not _stays(obj):
            self.can_change |= type(obj) not in _NOT_CHANGED
            return None
        self.kept.append(obj)
        return len(self.kept) - 1

    def reducer_override(self, obj: Any) -> Any:
        if type(obj) is FunctionType:
            self.can_change |= _assigns(obj.__code__, frozenset(obj.__code__.co_freevars))
            shared = _Kept((obj.__code__, obj.__globals__, obj.__name__, obj.__qualname__))
            named = _items(obj.__kwdefaults__), _items(vars(obj))
            return _function, (shared, obj.__defaults__, obj.__closure__, *named)
        if type(obj) is CellType:  # a function may be in its own cell, so the content comes later
            try:
                return CellType, (), (obj.cell_contents,), None, None, _set_cell
            except ValueError:  # the variable has no value yet
                return CellType, ()
        if type(obj) is MethodType:
            return MethodType, (obj.__func__, obj.__self__)
        if type(obj) is functools.partial:
            return _partial, (obj.func, obj.args, _items(obj.keywords))
        return NotImplemented


def _stays(obj: Any) -> bool:
    kind = type(obj)
    if kind in (str, bytes):
        return len(obj) >= LARGE_BYTES  # it need not be copied
    if kind is FunctionType or kind is BuiltinFunctionType:
        return is_imported(obj)
    # Clients and remote functions are for all calls.
    return isinstance(obj, (type, ModuleType, inspect.Signature, _CACHED)) or kind.__module__.startswith(
        "ray_sched."
    )


@functools.lru_cache(maxsize=1000)
def _assigns(code: CodeType, names: frozenset[str]) -> bool:
    """Return whether a function assigns to these variables of enclosing functions."""
    return bool(names) and (
        any(each.opname in _ASSIGN and each.argval in names for each in dis.get_instructions(code))
        or any(
            _assigns(inner, names.intersection(inner.co_freevars))
            for inner in code.co_consts
            if isinstance(inner, CodeType)
        )
    )


def _items(named: dict[str, Any] | None) -> tuple[tuple[str, Any], ...]:
    return tuple((named or {}).items())


def _function(
    shared: tuple[Any, ...], defaults: Any, closure: Any, keywords: Any, attributes: Any
) -> FunctionType:
    code, variables, name, qualified_name = shared
    function = FunctionType(code, variables, name, defaults, closure)
    function.__qualname__ = qualified_name
    function.__kwdefaults__ = dict(keywords) or None
    vars(function).update(attributes)
    return function


def _set_cell(cell: CellType, state: tuple[Any]) -> None:
    (cell.cell_contents,) = state


def _partial(function: Any, args: Any, keywords: Any) -> Any:
    return functools.partial(function, *args, **dict(keywords))


class _Unpickler(pickle.Unpickler):
    def __init__(self, content: bytes, kept: Sequence[object], buffers: Sequence[memoryview]) -> None:
        super().__init__(io.BytesIO(content), buffers=buffers)
        self._kept = kept

    def persistent_load(self, position: int) -> Any:
        return self._kept[position]


class _Memory:
    """The content of large arrays."""

    def __init__(self, buffers: Sequence[memoryview]) -> None:
        """Raises OSError if memory is full."""
        self._places: list[tuple[int, slice]] = []
        """For each array, an open file and the place in it."""
        own = end = 0
        for buffer in buffers:
            with suppress(OSError):  # large variables are in files already
                file = self._kept(os.open(only_part_of(buffer), os.O_RDONLY | os.O_CLOEXEC))
                self._places.append((file, slice(ALIGNMENT, None)))
                continue
            own = own or self._kept(os.memfd_create("ray_sched"))
            start = -(-end // mmap.PAGESIZE) * mmap.PAGESIZE
            end = start + buffer.nbytes
            while start < end:
                start += os.pwrite(own, buffer[start - end :], start)
            self._places.append((own, slice(end - buffer.nbytes, end)))

    def _kept(self, file: int) -> int:
        weakref.finalize(self, os.close, file)
        return file

    def copies(self) -> list[memoryview]:
        memory = {
            file: memoryview(mmap.mmap(file, 0, access=mmap.ACCESS_COPY)) for file in dict(self._places)
        }
        return [memory[file][place] for file, place in self._places]
