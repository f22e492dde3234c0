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
import warnings
from collections import ChainMap
from collections.abc import Callable, Mapping, MutableMapping
from functools import partial
from multiprocessing import parent_process
from multiprocessing.context import get_spawning_popen, set_spawning_popen
from multiprocessing.process import BaseProcess
from multiprocessing.reduction import ForkingPickler
from types import CellType, FrameType, FunctionType
from typing import Any, ClassVar, Final, NoReturn
from weakref import WeakKeyDictionary, WeakValueDictionary

from ray_sched.code.probe import Probe, refuse_connection
from ray_sched.executor.code import mirror
from ray_sched.serialization import pickling, unpickling
from ray_sched.serialization.pickler import Pickler

MAX_BYTES: Final = 1_000_000
"""If a process has inherited a function that refers to more data, a task has only its number."""
_NOT_INHERITED: Final = (
    "the script's variables cannot be sent to a new process ({!r}), so its tasks cannot share them with each "
    "other or with an initializer: move the functions into a module"
)
_TOO_LARGE: Final = (
    "this process has not inherited {}, which refers to large or unpicklable objects: pass them as arguments"
)

_numbers: Final[MutableMapping[Any, bytes]] = WeakKeyDictionary()
"""They are random, because a later version of a function may get the `id` of an earlier one."""
_by_number: Final[MutableMapping[bytes, Any]] = WeakValueDictionary()
"""The definitions that this process has inherited, or has passed on."""
_inherited: MutableMapping[Any, bytes | None] = WeakKeyDictionary()
"""Those that the latest new process has, each with its `_small_pickle` once a task has needed that."""
_received: Final[list[Any]] = []
"""In a process that was not forked: its definitions, to keep them alive."""
_module_values: Final[dict[str, Any]] = {}
"""In such a process: the program's values for the variables of its modules."""
_failure = ""
"""In such a process: why it has not inherited the script."""
_has_first_copy = False
"""Whether it was started with a copy of a definition instead, such as an initializer."""


def remember() -> list[Any]:
    """Return the definitions of the running functions, and note that a new process inherits them."""
    version = unpickling.running()
    found = [*version.named.values()] if version else []
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if not _is_importable(frame.f_globals):
            found += frame.f_globals.values()
        frame = frame.f_back
    if definitions := [*dict.fromkeys(filter(_needs_code, found))]:
        _set_inherited(definitions)
    # A pool's own thread may replace a process while no function runs.
    return definitions if version else [*_inherited]


def _set_inherited(definitions: list[Any]) -> None:
    global _inherited
    _by_number.update({_number_of(each): each for each in definitions})
    _inherited = WeakKeyDictionary(dict.fromkeys(definitions))


def _is_importable(names: dict[str, Any]) -> bool:
    return vars(sys.modules.get(names.get("__name__", ""), object)) is names


def _needs_code(value: Any) -> bool:
    """Return whether a value is a function or class that other processes cannot import."""
    is_definition = issubclass(type(value), (FunctionType, type, pickling.CACHED))
    return is_definition and (value.__module__ == "__main__" or value.__module__ not in sys.modules)


def _number_of(definition: Any) -> bytes:
    return _numbers.setdefault(definition, os.urandom(12))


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
    version, definitions = unpickling.running(), remember()
    values = _module_values
    if version is not None and version.variables is not None:
        values = version.variables.mirror.module_values()
    if not definitions and not values:
        return NotImplemented
    popen = get_spawning_popen()
    set_spawning_popen(None)  # a process gets only the locks and queues in its arguments
    try:
        pickler = _ScriptPickler()
        body = pickler.dumps((definitions, pickler.picklable(values)))
        inherit = pickling.PickledCall(_inherit, [*map(_number_of, definitions)], body)
    except Exception as error:  # the process may not need the script
        inherit = pickling.PickledCall(_note_failure, _NOT_INHERITED.format(error))
    finally:
        set_spawning_popen(popen)
    reduced: Any = process.__reduce_ex__(pickle.DEFAULT_PROTOCOL)
    make, arguments, *rest = reduced
    return _make_process, (inherit, make, arguments), *rest


def _make_process(inherited: None, make: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
    """Create a process object. The first argument is unpickled first, because the others may need it."""
    return make(*arguments)


def _inherit(numbers: list[bytes], body: bytes) -> None:
    if _received:  # the process refers to another one that has not started
        return
    try:
        definitions, values = unpickling.load(body)
        mirror.set_in_new_process(values)
    except Exception as error:  # a pool would replace its processes for ever
        _note_failure(_NOT_INHERITED.format(error))
        return
    _received.extend(definitions)
    _module_values.update(values)
    _numbers.update(zip(definitions, numbers, strict=True))
    _set_inherited(definitions)
    # Some libraries pickle them by name.
    vars(sys.modules["__main__"]).update(
        {each.__qualname__: each for each in definitions if each.__qualname__.isidentifier()}
    )


def _note_failure(reason: str) -> None:
    global _failure
    _failure = reason
    warnings.warn(reason, stacklevel=1)


class _ScriptPickler(pickling.ByName):
    """Accepts variables that cannot be pickled, such as a connection that an initializer opens again."""

    def __init__(self) -> None:
        super().__init__(pickle.HIGHEST_PROTOCOL)
        self._can_pickle: dict[int, tuple[Any, bool]] = {}

    def picklable(self, variables: Mapping[str, Any]) -> dict[str, Any]:
        return {name: self._or_unsent(name, value) for name, value in variables.items()}

    def _or_unsent(self, name: str, value: Any) -> Any:
        if id(value) not in self._can_pickle:
            self._can_pickle[id(value)] = value, Probe().can_pickle(value)
        return value if self._can_pickle[id(value)][1] else pickling.PickledCall(_Unsent, name)

    def _cell(self, name: str, cell: CellType) -> CellType:
        return cell if (sent := self._or_unsent(name, cell)) is cell else CellType(sent)

    def reducer_override(self, obj: Any) -> Any:
        reduced = super().reducer_override(obj)
        is_class = issubclass(type(obj), type)
        has_variables = is_class or (type(obj) is FunctionType and not pickling.is_generic(obj))
        if not has_variables or type(reduced) is not tuple or len(reduced) < 3:
            return reduced
        make, arguments, (attributes, state), *rest = reduced
        if not is_class:
            cells = obj.__closure__ and tuple(map(self._cell, obj.__code__.co_freevars, obj.__closure__))
            state = {**state, "__globals__": self.picklable(state["__globals__"]), "__closure__": cells}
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


# --- tasks and results ---


def _reduce_inherited(definition: Any) -> Any:
    if (body := _inherited.get(definition)) is None:
        body = _inherited[definition] = _small_pickle(definition)
    return _load, (_number_of(definition), definition.__qualname__, body)


def _small_pickle(definition: Any) -> bytes:
    """Return the pickled function or class; nothing if that is not possible or takes too much memory."""
    file = _SmallFile()
    try:
        _ReusablePickler(file).dump(definition)
    except Exception:  # for example, it refers to a lock
        return b""
    return file.getvalue()


def _load(number: bytes, name: str, body: bytes) -> Any:
    global _has_first_copy
    if (found := _by_number.get(number)) is not None:
        return found
    if not body:
        return partial(_refuse, _TOO_LARGE.format(name))
    copy = pickle.loads(body)
    if parent_process() is None:  # this process is still starting
        _has_first_copy = bool(_failure)
    elif _has_first_copy and not isinstance(copy, type):  # it would not see what the initializer has set
        return partial(_refuse, _failure)
    return copy


def _refuse(reason: str, /, *args: object, **keywords: object) -> NoReturn:
    """Fail when called. A pool reports that, but waits for ever for a task that it cannot unpickle."""
    raise pickle.UnpicklingError(reason)


_reducers: Final = ForkingPickler._extra_reducers  # type: ignore[attr-defined]


class _ReusablePickler(Pickler):
    """Lacks the reducers of `multiprocessing`, which open a file for exactly one reader."""

    def reducer_override(self, obj: Any) -> Any:
        refuse_connection(obj)
        return super().reducer_override(obj)


class _WithInherited(Pickler):
    """Pickles a closure or a local class, which then uses the definitions that the process has inherited."""

    dispatch_table: ClassVar[Any] = ChainMap(_reducers, Pickler.dispatch_table)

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
