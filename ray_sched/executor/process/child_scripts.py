"""Gives a program's script to the processes that its functions start with `multiprocessing`.

The script is not the `__main__` of the executor, so such a process cannot import it. It *inherits* the
script's definitions instead: by a fork, or in one pickle when it starts. A pool's initializer and its tasks
then share their variables, caches and classes.

A task names a definition by a number. It also has the code, because a pool may be older than the definition.
"""

from __future__ import annotations

import io
import os
import pickle
import sys
from collections import ChainMap
from collections.abc import Callable, Mapping, MutableMapping
from functools import partial
from multiprocessing.connection import Connection
from multiprocessing.context import get_spawning_popen, set_spawning_popen
from multiprocessing.process import BaseProcess
from multiprocessing.reduction import ForkingPickler
from types import FrameType, FunctionType
from typing import Any, ClassVar, Final, NoReturn
from weakref import WeakKeyDictionary, WeakSet, WeakValueDictionary

from ray_sched.code.captured import is_code
from ray_sched.executor.code import module_variables
from ray_sched.serialization import pickling, unpickling
from ray_sched.serialization.pickler import Pickler

MAX_BYTES: Final = 1_000_000
"""If a process has inherited a function that refers to more data, a task has only its number."""

_numbers: Final[MutableMapping[Any, bytes]] = WeakKeyDictionary()
"""They are random, because a later version of a function may get the `id` of an earlier one."""
_by_number: Final[MutableMapping[bytes, Any]] = WeakValueDictionary()
_inherited: Final[WeakSet[Any]] = WeakSet()
"""The definitions that the latest new process has."""
_unsendable: Final[WeakSet[Any]] = WeakSet()
"""The inherited ones that are too large or cannot be pickled. A pool would try that again for each task."""
_received: Final[list[Any]] = []
"""In a process that was not forked: its definitions, to keep them alive."""
_module_values: Final[dict[str, Any]] = {}
"""In such a process: the program's values for the variables of its modules."""


def remember() -> None:
    """Note that a new process inherits the definitions of the running functions."""
    version = unpickling.running()
    found = [*version.named.values()] if version else []
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if not _is_importable(frame.f_globals):
            found += frame.f_globals.values()
        frame = frame.f_back
    if found := [*filter(_needs_code, found)]:
        _inherited.clear()
        _unsendable.clear()
        for each in found:
            _inherited.add(each)
            _number_of(each)


def _is_importable(names: dict[str, Any]) -> bool:
    return vars(sys.modules.get(names.get("__name__", ""), object)) is names


def _needs_code(value: Any) -> bool:
    """Return whether a value is a function or class that other processes cannot import."""
    is_definition = issubclass(type(value), (FunctionType, type, pickling.CACHED))
    return is_definition and (value.__module__ == "__main__" or value.__module__ not in sys.modules)


def _number_of(definition: Any) -> bytes:
    number = _numbers.setdefault(definition, os.urandom(12))
    _by_number[number] = definition
    return number


def _reduce(pickler: ForkingPickler, value: Any) -> Any:
    if issubclass(type(value), BaseProcess) and value.pid is None and get_spawning_popen() is not None:
        return _reduce_process(value)
    if not _needs_code(value):
        return NotImplemented
    if value in _inherited:
        return _reduce_inherited(value)
    # No process has it, and an error must come here: a pool would hang.
    file = io.BytesIO()
    _WithInherited(file).dump(value)
    return _load, (_number_of(value), value.__qualname__, file.getvalue())


# --- the start of a process that is not forked ---


def _reduce_process(process: BaseProcess) -> Any:
    remember()
    version, definitions = unpickling.running(), [*_inherited]
    values = version.values_of_modules() if version else _module_values
    if not definitions and not values:
        return NotImplemented
    popen = get_spawning_popen()
    set_spawning_popen(None)  # a process gets only the locks and queues in its arguments
    try:
        pickler = _ScriptPickler()
        body, error = pickler.dumps((definitions, pickler.picklable(values))), ""
    except Exception as failure:  # the process may not need the script
        body, error = b"", repr(failure)
    finally:
        set_spawning_popen(popen)
    inherit = pickling.PickledCall(_inherit, [*map(_number_of, definitions)], body, error)
    reduced: Any = process.__reduce_ex__(pickle.DEFAULT_PROTOCOL)
    make, arguments, *rest = reduced
    return _make_process, (inherit, make, arguments), *rest


def _make_process(inherited: None, make: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
    """Create a process object. The first argument is unpickled first, because the others may need it."""
    return make(*arguments)


def _inherit(numbers: list[bytes], body: bytes, error: str) -> None:
    if not error:
        try:
            definitions, values = unpickling.load(body)
            module_variables.set_in_new_process(values)
        except Exception as failure:  # a pool would replace its processes for ever
            error = repr(failure)
    if error:
        reason = f"the script's variables cannot be sent to a new process ({error})"
        _received.extend(partial(_refuse, reason) for _ in numbers)
    else:
        _received.extend(definitions)
        _module_values.update(values)
        _inherited.update(definitions)
        # Some libraries pickle them by name.
        vars(sys.modules["__main__"]).update(
            {each.__qualname__: each for each in definitions if each.__qualname__.isidentifier()}
        )
    for number, each in zip(numbers, _received, strict=True):
        _numbers[each], _by_number[number] = number, each


class _ScriptPickler(pickling.ByName):
    """Accepts variables that cannot be pickled, such as a connection that an initializer opens again."""

    def __init__(self) -> None:
        super().__init__(pickle.HIGHEST_PROTOCOL)
        self._can_pickle: dict[int, tuple[Any, bool]] = {}

    def picklable(self, variables: Mapping[str, Any]) -> dict[str, Any]:
        for value in variables.values():
            if id(value) not in self._can_pickle:
                self._can_pickle[id(value)] = value, _Probe().can_pickle(value)
        return {
            name: value if self._can_pickle[id(value)][1] else pickling.PickledCall(_Unsent, name)
            for name, value in variables.items()
        }

    def reducer_override(self, obj: Any) -> Any:
        reduced = super().reducer_override(obj)
        is_class = issubclass(type(obj), type)
        has_variables = is_class or (type(obj) is FunctionType and not pickling.is_generic(obj))
        if not has_variables or type(reduced) is not tuple or len(reduced) < 3:
            return reduced
        make, arguments, (attributes, state), *rest = reduced
        if not is_class:
            state = {**state, "__globals__": self.picklable(state["__globals__"])}
        return make, arguments, (self.picklable(attributes), state), *rest


class _Unsent:
    """The value of a variable that cannot be pickled. Using it raises an error."""

    _name: str

    def __init__(self, name: str) -> None:
        vars(self)["_name"] = name

    def _refuse(self, *arguments: object, **keywords: object) -> NoReturn:
        raise pickle.PicklingError(
            f"the variable {self._name!r} cannot be sent to a new process: set it in the pool's initializer, "
            "or pass it as an argument"
        )

    __getattr__ = __setattr__ = __call__ = __bool__ = __eq__ = __hash__ = __str__ = __reduce__ = _refuse
    __getitem__ = __setitem__ = __contains__ = __iter__ = __len__ = __enter__ = __exit__ = _refuse


class _Probe(pickling.ByName):
    """Pickles a value without the code in it, and keeps nothing."""

    def __init__(self) -> None:
        super().__init__(pickle.HIGHEST_PROTOCOL, lambda buffer: False, _Nowhere())

    def can_pickle(self, value: Any) -> bool:
        try:
            self.dump(value)
        except Exception:
            return False
        return True

    def reducer_override(self, obj: Any) -> Any:
        if issubclass(type(obj), Connection):  # its pickle would have the number of a file of this process
            raise pickle.PicklingError
        return (int, ()) if is_code(obj) and obj is not int else super().reducer_override(obj)


class _Nowhere:
    def write(self, content: Any) -> None:
        pass


# --- tasks and results ---


def _reduce_inherited(definition: Any) -> Any:
    body = _small_pickle(definition) if get_spawning_popen() is None else b""
    return _load, (_number_of(definition), definition.__qualname__, body)


def _small_pickle(definition: Any) -> bytes:
    """Return the pickled function or class; nothing if that is not possible or takes too much memory.

    Its variables may have changed since the last task, so it is not cached.
    """
    if definition in _unsendable:
        return b""
    file = _SmallFile()
    try:
        _TaskPickler(file).dump(definition)
    except Exception:  # for example, it refers to a lock
        _unsendable.add(definition)
        return b""
    return file.getvalue()


def _load(number: bytes, name: str, body: bytes) -> Any:
    if (found := _by_number.get(number)) is not None:
        return found
    reason = f"{name} is newer than this process, and refers to large or unpicklable objects"
    return pickle.loads(body) if body else partial(_refuse, reason)


def _refuse(reason: str, /, *args: object, **keywords: object) -> NoReturn:
    """Fail when called. A pool reports that, but waits for ever for a task that it cannot unpickle."""
    raise pickle.UnpicklingError(f"{reason}: pass these objects as arguments")


_reducers: Final = ForkingPickler._extra_reducers  # type: ignore[attr-defined]


class _TaskPickler(Pickler):
    dispatch_table: ClassVar[Any] = ChainMap(_reducers, Pickler.dispatch_table)


class _WithInherited(_TaskPickler):
    """Pickles a closure or a local class, which then uses the definitions that the process has inherited."""

    def reducer_override(self, obj: Any) -> Any:
        is_inherited = _needs_code(obj) and obj in _inherited
        return _reduce_inherited(obj) if is_inherited else super().reducer_override(obj)


class _SmallFile(io.BytesIO):
    def write(self, data: Any) -> int:
        if self.tell() + len(data) > MAX_BYTES:
            raise MemoryError
        return super().write(data)


# Also in processes that do not inherit it: they import this module to unpickle functions.
ForkingPickler.reducer_override = _reduce  # type: ignore[method-assign, assignment]
