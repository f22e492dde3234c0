"""Resets the objects that were pickled with a function, so that no call sees another call's changes.

An executor keeps functions loaded. A call may change what its function carries: the object of a bound method,
the arguments of `functools.partial`, default values, and variables of enclosing functions. So each call gets
a copy of these. Large arrays share their memory with the copy until one of them is written to.

What exists once in a process stays from call to call: modules, classes, global variables, and results that
`functools.cache` keeps. So do default values that are global variables, sentinels, and memmaps
that write to their files, and `nonlocal` variables that global variables or classes reach, too.
A function with `setup` keeps everything, and so does a named function with a decorator.

All copies share the large containers that the code only reads (`read_only.py`). If the other objects have
more than `MAX_BYTES` besides arrays, they may take long to load. So the next call uses the same copy again,
if its pickle shows that it has not changed.
"""

from __future__ import annotations

import functools
import inspect
import io
import mmap
import os
import pickle
import sys
import tempfile
import time
import weakref
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from itertools import chain
from types import (
    AsyncGeneratorType,
    BuiltinFunctionType,
    CellType,
    CoroutineType,
    FunctionType,
    GeneratorType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any, Final

from ray_sched.blobs.shared_files import ALIGNMENT, LARGE_BYTES, only_part_of, open_again, write_at
from ray_sched.code.bindings import parts_of
from ray_sched.code.byte_code import assigned_cells, codes_in
from ray_sched.code.captured import CACHED, CONSTANTS, Captured, is_code, is_imported
from ray_sched.executor.code.read_only import read_only_containers
from ray_sched.runtime.served import Served
from ray_sched.serialization import arrays
from ray_sched.serialization.lazy_annotations import read_signature
from ray_sched.serialization.own_modules import is_own
from ray_sched.serialization.pickling import from_script, installed_variable, is_named, take_if_large

MAX_BYTES: Final = 1 << 16
HINT_AFTER_S: Final = 1.0
_NOT_CHANGED: Final = frozenset(
    (int, float, complex, str, bytes, bool, type(None), type(...), tuple, frozenset)
).union((BuiltinFunctionType, CellType, FunctionType, MethodType, functools.partial))
"""Types of objects that calls cannot change. They may contain some that calls can change."""


def fresh(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function whose calls do not see what earlier ones have changed in the objects that it carries.

    This is the same function if it carries nothing that can be changed, or cannot be copied.
    """
    if type(function) is FunctionType and not function.__closure__ and not parts_of(function):
        return function
    if _is_decorated(function):
        return function
    shared: Collection[int] = ()
    try:
        with suppress(Exception):  # an object may raise anything when it is inspected
            shared = read_only_containers(function, _ids_within)
        pickler, body, buffers = _dumped(function, shared)
        if pickler.can_change and (cells := _cells_that_stay(pickler.functions, pickler.kept)):
            pickler, body, buffers = _dumped(function, {*shared, *cells})
        if not pickler.can_change:
            return function
        content, kept, memory = body.getvalue(), pickler.kept, _Memory(buffers)

        def copy() -> Any:
            return _CopyUnpickler(content, kept, memory.copies()).load()

        if len(content) > MAX_BYTES:
            call = _reusing(function, copy)
        elif id(copy()) == id(function):  # only its name was pickled
            return function
        else:
            call = _copying(copy)
    except Exception:  # it cannot be pickled a second time
        return function
    vars(call).update(getattr(function, "__dict__", {}) if isinstance(function, FunctionType) else {})
    with suppress(ValueError, TypeError):  # some functions have no signature
        call.__signature__ = read_signature(function)  # type: ignore[attr-defined]
    return call


def _is_decorated(function: Any) -> bool:
    """Return whether a decorator has made a named function. What it holds, such as a memo, stays."""
    has_name = type(function) is FunctionType and "<" not in function.__qualname__ and is_named(function)
    return has_name and bool(function.__closure__) and "__wrapped__" in vars(function)


def _dumped(function: Any, shared: Collection[int]) -> tuple[_CopyPickler, io.BytesIO, list[memoryview]]:
    body, buffers = io.BytesIO(), list[memoryview]()
    pickler = _CopyPickler(body, 5, buffer_callback=functools.partial(take_if_large, buffers))
    pickler.shared = shared
    pickler.dump(function)
    return pickler, body, buffers


def _ids_within(objects: list[Any]) -> Collection[int]:
    pickler = _CopyPickler(io.BytesIO(), 5, buffer_callback=lambda buffer: False)
    pickler.dump(objects)
    return pickler.memo.copy().keys()


def _copying(copy: Callable[[], Callable[..., Any]]) -> Callable[..., Any]:
    def call(*args: Any, **keywords: Any) -> Any:
        return copy()(*args, **keywords)

    return call


def _reusing(function: Callable[..., Any], copy: Callable[[], Any]) -> Callable[..., Any]:
    """Return a function that calls an unchanged copy of `function` which no other call is using."""
    idle = [(function, _snapshot(function))]
    hint = _SlowCheckHint(function)

    def take() -> tuple[Callable[..., Any], list[bytes]]:
        with suppress(Exception):  # there is no idle copy, or a call has made it unpicklable
            used = idle.pop()
            expected = iter(used[1])
            _Snapshotter(lambda part: _expect(next(expected), part)).dump(used[0])
            return used
        made = copy()
        return made, _snapshot(made)

    def call(*args: Any, **keywords: Any) -> Any:
        began = time.thread_time()
        used, result = take(), None
        hint.count(time.thread_time() - began)
        try:
            result = used[0](*args, **keywords)
            return result
        finally:
            if type(result) in (GeneratorType, CoroutineType, AsyncGeneratorType):  # it has yet to run
                weakref.finalize(result, idle.append, used)
            else:
                idle.append(used)

    return call


class _SlowCheckHint:
    """Prints a hint once, when the checks for changes have taken `HINT_AFTER_S` in all."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self._name = getattr(function, "__qualname__", type(function).__qualname__)
        self._total_s = 0.0

    def count(self, check_s: float) -> None:
        if self._total_s < HINT_AFTER_S <= self._total_s + check_s:
            sys.stderr.write(
                f"ray_sched: {self._name} references large objects that a call may modify, and checking them "
                f"takes {check_s * 1000:.0f} ms before each call. If calls only read them, keep them in a "
                "global variable: client.map(lambda x: model.transform(x), items).\n"
            )
        self._total_s += check_s


def _snapshot(function: Callable[..., Any]) -> list[bytes]:
    parts: list[bytes] = []
    _Snapshotter(lambda part: parts.append(bytes(part))).dump(function)
    return parts


def _expect(expected: bytes, part: memoryview) -> None:
    if len(part) != len(expected) or not expected.startswith(part):  # `==` is slow for a memoryview
        raise ValueError("the object has changed")


class _Kept:
    """Stands for an object that all copies share."""

    def __init__(self, value: object) -> None:
        self.value = value


class _Parts(pickle.Pickler):
    """Pickles only the state of a function, such as its closure and defaults, and not its code."""

    can_change = False
    """Whether the pickle has anything that a call can change."""

    def reducer_override(self, obj: Any) -> Any:
        if type(obj) is FunctionType:
            self.can_change |= bool(assigned_cells([obj]))
            shared = _Kept(
                (obj.__code__, obj.__globals__, obj.__name__, obj.__qualname__, obj in from_script)
            )
            stays = _global_objects(obj)

            def kept(value: Any) -> Any:
                return _Kept(value) if id(value) in stays or installed_variable(value) else value

            defaults = obj.__defaults__ and tuple(map(kept, obj.__defaults__))
            keywords = tuple((name, kept(value)) for name, value in _items(obj.__kwdefaults__))
            return _function, (shared, defaults, obj.__closure__, keywords, _items(vars(obj)))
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


class _CopyPickler(_Parts):
    """Writes the pickle from which copies are made."""

    def __init__(self, *args: Any, **keywords: Any) -> None:
        super().__init__(*args, **keywords)
        self.kept: list[object] = []
        """What all copies share. The pickle has their positions."""
        self.shared: Collection[int] = ()
        """The ids of the containers that no call changes, and of the cells that stay."""
        self.functions: list[FunctionType] = []
        """The functions that are copied."""
        self._shares_bytes = True

    def reducer_override(self, obj: Any) -> Any:
        if type(obj) is FunctionType:
            self.functions.append(obj)
        # Subclasses and arrays of dates are pickled with a state instead of a buffer. NumPy uses the `bytes`
        # in that state as the array's writable memory, so each copy needs its own.
        if issubclass(type(obj), arrays.classes()) and len(obj.__reduce_ex__(5)) > 2:
            self._shares_bytes &= obj.nbytes < LARGE_BYTES
        return super().reducer_override(obj)

    def persistent_id(self, obj: Any) -> int | None:
        if type(obj) is _Kept:
            obj = obj.value
        elif type(obj) is bytes and not self._shares_bytes:
            return None
        elif id(obj) not in self.shared and not _stays(obj):
            self.can_change |= type(obj) not in _NOT_CHANGED
            return None
        self.kept.append(obj)
        return len(self.kept) - 1


class _Snapshotter(_Parts):
    """Writes a pickle that is only compared. Without `persistent_id`, built-in types take no Python call."""

    def __init__(self, on_part: Callable[[memoryview], None]) -> None:
        def write(part: Any) -> None:
            on_part(pickle.PickleBuffer(part).raw())

        super().__init__(SimpleNamespace(write=write), 5, buffer_callback=write)

    def reducer_override(self, obj: Any) -> Any:
        if obj is int:
            return NotImplemented
        if type(obj) is _Kept:
            return int, ()
        return (int, (id(obj),)) if _stays(obj) else super().reducer_override(obj)


def _global_objects(function: FunctionType) -> set[int]:
    """Return the ids of the global objects from which a function's default values may come."""
    defaults = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
    if all(type(value) in CONSTANTS or is_code(value) for value in defaults):
        return set()
    values = [*function.__globals__.values()]
    for module in [each for each in values if type(each) is ModuleType and is_own(each.__name__)]:
        values += vars(module).values()
    return {*map(id, values)}


def _stays(obj: Any) -> bool:
    kind = type(obj)
    if kind is object:  # a sentinel
        return True
    if (writes := arrays.writes_to_file(obj)) or arrays.is_array(obj):
        return writes
    if kind is Served:
        return obj.setup is not None
    if kind in (str, bytes):
        return len(obj) >= LARGE_BYTES  # it need not be copied
    if kind is FunctionType or kind is BuiltinFunctionType:
        return is_imported(obj)
    # Clients and remote functions are for all calls.
    return isinstance(obj, (type, ModuleType, inspect.Signature, CACHED)) or kind.__module__.startswith(
        "ray_sched."
    )


def _cells_that_stay(copied: list[FunctionType], kept: list[object]) -> set[int]:
    """Return the ids of the `nonlocal` variables that copied functions share with global code or classes."""
    if not (cells := {id(cell) for each in copied for cell in each.__closure__ or ()}):
        return cells
    shared = [each for each in kept if type(each) is not tuple]  # those have a function's whole namespace
    staying = Captured(*shared, *chain(*map(_globals_of, copied))).functions
    cells.intersection_update(id(cell) for each in staying for cell in each.__closure__ or ())
    return cells and cells & assigned_cells([*copied, *staying])


def _globals_of(function: FunctionType) -> list[Any]:
    return [function.__globals__.get(name) for code in codes_in(function.__code__) for name in code.co_names]


def _items(named: dict[str, Any] | None) -> tuple[tuple[str, Any], ...]:
    return tuple((named or {}).items())


def _function(
    shared: tuple[Any, ...], defaults: Any, closure: Any, keywords: Any, attributes: Any
) -> FunctionType:
    code, variables, name, qualified_name, is_of_script = shared
    function = FunctionType(code, variables, name, defaults, closure)
    function.__qualname__ = qualified_name
    if is_of_script:
        from_script.add(function)
    function.__kwdefaults__ = dict(keywords) or None
    vars(function).update(attributes)
    return function


def _set_cell(cell: CellType, state: tuple[Any]) -> None:
    (cell.cell_contents,) = state


def _partial(function: Any, args: Any, keywords: Any) -> Any:
    return functools.partial(function, *args, **dict(keywords))


class _CopyUnpickler(pickle.Unpickler):
    def __init__(self, content: bytes, kept: Sequence[object], buffers: Sequence[memoryview]) -> None:
        super().__init__(io.BytesIO(content), buffers=buffers)
        self._kept = kept

    def persistent_load(self, position: int) -> Any:
        return self._kept[position]


def _unnamed_file() -> int:
    if hasattr(os, "memfd_create"):  # conda's Python does not have it
        return os.memfd_create("ray_sched")
    with tempfile.TemporaryFile() as file:
        return os.dup(file.fileno())


class _Memory:
    """The content of large arrays."""

    def __init__(self, buffers: Sequence[memoryview]) -> None:
        """Put the buffers into files that copies can map. Raises OSError if memory is full."""
        self._places: list[tuple[int, slice]] = []
        """For each array, an open file and the array's place in that file."""
        own = end = 0
        for buffer in buffers:
            if file := only_part_of(buffer):  # large variables are in files already
                with suppress(OSError):
                    self._places.append((self._kept(open_again(file)), slice(ALIGNMENT, None)))
                    continue
            own = own or self._kept(_unnamed_file())
            start = -(-end // mmap.PAGESIZE) * mmap.PAGESIZE
            end = start + buffer.nbytes
            write_at(own, buffer, start)
            self._places.append((own, slice(start, end)))

    def _kept(self, file: int) -> int:
        weakref.finalize(self, os.close, file)
        return file

    def copies(self) -> list[memoryview]:
        memory = {
            file: memoryview(mmap.mmap(file, 0, access=mmap.ACCESS_COPY)) for file in dict(self._places)
        }
        return [memory[file][place] for file, place in self._places]
