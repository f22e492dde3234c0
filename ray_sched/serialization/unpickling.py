"""Unpickles objects whose classes were sent with their code.

cloudpickle makes a new class for such an object if another process sent it, and otherwise writes the sent
attributes into the program's class. So an object that a program stored the day before would come back as one
of another class, and `isinstance` and `except` would fail. Here the program's own class is used, as it is.
So is a function of the program's script, if it has the same code. On an executor, a future or a stored
value does not change the classes of the running function either.

Bytecode of another version of Python would end this process. So functions with such code raise an error when
they are called.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import io
import pickle
import re
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from types import CodeType, FunctionType, ModuleType, resolve_bases
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from ray_sched import pickling
from ray_sched.serialization import cloudpickle_internals as internals

_has_sent_class: Final = re.compile(f"{internals.MAKE_SKELETON}(class|enum|of_script)".encode()).search
_has_code: Final = re.compile(b"CodeType").search

program_modules: frozenset[str] | None = None
"""The top-level modules of the program whose function an executor runs; None if this process is no
executor."""


def _in_main(path: str) -> Any:
    return pickling.find_in(sys.modules["__main__"], path)


find_in_script: Callable[[str], Any] = _in_main
"""Returns the function of the script that has a qualified name, or None. Executors replace this."""
add_to_script: Callable[[str, Any], None] | None = None
"""Gets the script's functions and classes that were made from their code, except during `recording`."""


class _ClassState(NamedTuple):
    cls: type
    state: Any
    set_state: Callable[[type, Any], type]
    names: list[str]
    """The attributes in the state. This list also identifies the state."""


SentClasses = list[_ClassState]
_names_of: Final[WeakKeyDictionary[type, list[str]]] = WeakKeyDictionary()
"""For each class that was sent with its code, the attributes that were set last."""


@dataclass
class SentCode:
    """The classes and functions that were unpickled by value, as collected by `recording`."""

    classes: SentClasses = field(default_factory=list)
    of_script: dict[str, Any] = field(default_factory=dict)
    """The functions and classes of the program's script, by their qualified names."""

    @functools.cached_property
    def carried(self) -> Mapping[str, Any]:
        """The definitions that a function carries for its values, by key: see `code/definitions.py`."""
        return getattr(self.of_script.get(pickling.CARRIER), "__dict__", {})

    @functools.cached_property
    def keys(self) -> Mapping[int, str]:
        """The keys of the `carried` definitions, by their ids."""
        return {id(definition): key for key, definition in self.carried.items()}


def _no_call() -> None:
    return None


code_of_call: Callable[[], SentCode | None] = _no_call
"""Returns what was pickled with the running function, if that is private. See `code/definitions.py`."""


class _Thread(threading.local):
    recorded: SentCode | None = None
    loads_earlier_value = False


_thread: Final = _Thread()


@contextlib.contextmanager
def recording() -> Iterator[SentCode]:
    """Collect the classes and functions that this thread unpickles by value within the block."""
    before = _thread.recorded
    _thread.recorded = recorded = SentCode()
    try:
        yield recorded
    finally:
        _thread.recorded = before


@contextlib.contextmanager
def earlier_value() -> Iterator[None]:
    """Unpickle a value that was pickled before the running call. It leaves the function's classes alone."""
    before, _thread.loads_earlier_value = _thread.loads_earlier_value, True
    try:
        yield
    finally:
        _thread.loads_earlier_value = before


def restore(classes: SentClasses) -> None:
    """Give classes the attributes with which they were recorded.

    All pickles of a class load as one class, so a later pickle may have set other values.
    """
    for cls, state, set_state, names in classes:
        if (before := _names_of.get(cls)) is not names:
            for name in {*(before or ())}.difference(names).intersection(vars(cls)):
                delattr(cls, name)
            set_state(cls, state)
            _names_of[cls] = names


def _set_unless_of_call(classes: SentClasses) -> None:
    """Set the attributes of a value's classes: see `earlier_value`."""
    if _thread.loads_earlier_value and (code := code_of_call()) is not None:
        of_call = {id(each.cls) for each in code.classes}
        classes = [each for each in classes if id(each.cls) not in of_call]
    restore(classes)


def replay(code: SentCode) -> None:
    """Repeat the side effects of a recorded unpickling, for an object that is used again."""
    _set_unless_of_call(code.classes)
    if _thread.recorded is not None:
        _thread.recorded.classes += code.classes
    for path, obj in code.of_script.items():
        _on_made(path, obj)


def load(body: bytes | memoryview, buffers: Iterable[Any] = ()) -> Any:
    """Return the object in a pickle. Raises what unpickling raises."""
    if len(body) < 32 or not (_has_sent_class(body) or (pickling.executors_python and _has_code(body))):
        return pickle.loads(body, buffers=buffers)
    return _Unpickler(io.BytesIO(body), buffers=buffers).load()


def module_of(name: str) -> ModuleType | None:
    """Return a module of the program. An executor imports it if necessary."""
    if program_modules is None:
        return sys.modules.get(name)
    return importlib.import_module(name) if name.partition(".")[0] in program_modules else None


def _refusing(*code: Any) -> CodeType:
    """Return code that raises an error, to replace bytecode of another Python version.

    The arguments are those of `CodeType`.
    """
    name, free_variables = code[11], code[-2]
    return _refuse.__code__.replace(co_name=name, co_freevars=free_variables)


def _refuse(*args: Any, **keywords: Any) -> None:
    from ray_sched import pickling  # as it runs with the variables of another module

    raise pickling.other_python("a function created on an executor cannot run here")


def _with_members(set_state: Callable[[type, Any], type], cls: Any, state: Any) -> type:
    """Set the attributes of a class, and those of its members if it is an enum."""
    for name, attributes in state[1].get(pickling.ENUM_MEMBERS, {}).items():
        vars(cls[name]).update(attributes)
    return set_state(cls, state)


def _set_state(set_state: Callable[[type, Any], type], cls: type, state: Any) -> type:
    set_state = functools.partial(_with_members, set_state)
    if program_modules is None:
        return set_state(cls, state)
    sent = _ClassState(cls, state, set_state, [*state[0]])
    _set_unless_of_call([sent])
    if _thread.recorded is not None:
        _thread.recorded.classes.append(sent)
    return cls


def _on_made(path: str, obj: Any) -> None:
    """Note a function or class of the script that was made from its code."""
    if _thread.recorded is not None:
        _thread.recorded.of_script[path] = obj
    elif add_to_script is not None:
        add_to_script(path, obj)


def _has_parents(cls: type, parents: tuple[Any, ...]) -> bool:
    """Return whether a class has the same base classes and metaclass as in its pickle (`parents`).

    They differ if an earlier pickle has created the class with another version of the program's modules.
    """
    sent = {(each.__module__, each.__qualname__): each for each in resolve_bases(parents)}
    return all(
        sent.get((each.__module__, each.__qualname__), each) is each for each in (type(cls), *cls.__bases__)
    )


class _Unpickler(pickle.Unpickler):
    def __init__(self, *args: Any, **keywords: Any) -> None:
        super().__init__(*args, **keywords)
        self._own: set[Any] = set()
        """The program's classes and functions in this pickle."""

    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        if module.partition(".")[0] != "cloudpickle":
            return found
        if name == internals.MAKE_CLASS:
            return lambda *args: self._class(
                args[3].get("__module__"),
                args[3].get("__qualname__", args[1]),
                found,
                args,
                (args[0], *args[2]),
            )
        if name == internals.MAKE_ENUM:
            return lambda *args: self._class(args[4], args[2], found, args, args[0])
        if name == internals.BUILTIN_TYPE and pickling.executors_python:
            return lambda kind: _refusing if kind == "CodeType" else found(kind)
        if name == internals.SET_CLASS_STATE:
            return lambda cls, state: cls if cls in self._own else _set_state(found, cls, state)
        if name == internals.MAKE_FUNCTION:
            return lambda *args: self._function(found, args)
        if name == internals.SET_FUNCTION_STATE:
            return lambda function, state: function in self._own or found(function, state)
        return found

    def _function(self, make: Callable[..., FunctionType], args: tuple[Any, ...]) -> FunctionType:
        """Return the script's own function, or make the one that was sent: see `pickling.SCRIPT_MARK`."""
        code, _, name, *_ = args
        if not (name or "").startswith(pickling.SCRIPT_MARK):
            return make(*args)
        path = name.removeprefix(pickling.SCRIPT_MARK)
        own = find_in_script(path) if _thread.recorded is None else None
        if type(own) is FunctionType and own.__code__ == code:
            self._own.add(own)
            return own
        function = make(*args)
        if program_modules is not None:
            pickling.from_script.add(function)
        _on_made(path, function)
        return function

    def _class(
        self,
        module: str,
        name: str,
        make: Callable[..., type],
        args: tuple[Any, ...],
        parents: tuple[Any, ...],
    ) -> type:
        """Return the program's class of this name, or make the one that was sent.

        `parents` are its bases, and its metaclass if the pickle has that.
        """
        # A class may be inside another one, as `Order.DoesNotExist` is.
        is_named = not (args[-1] or {}).get(pickling.IS_LOCAL)
        own = pickling.find_in(module_of(module), name) if is_named else None
        if not isinstance(own, type) or (own.__module__, own.__qualname__) != (module, name):
            made = make(*args)
            if program_modules is not None and not _has_parents(made, parents):
                internals.switch_class(made, lambda other: _has_parents(other, parents))
                made = make(*args)
            if is_named and made not in pickling.sent_classes:
                pickling.named_classes.add(made)
            if is_named and module == "__main__":
                _on_made(name, made)
            if program_modules is None and made in pickling.sent_classes:  # such as a class inside a function
                self._own.add(made)
            return made
        self._own.add(own)
        return own
