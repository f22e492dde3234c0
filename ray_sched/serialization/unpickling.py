"""Unpickles objects whose classes were sent with their code.

cloudpickle makes a new class for such an object if another process sent it, and otherwise writes the sent
attributes into the program's class. So an object that a program stored the day before would come back as one
of another class, and `isinstance` and `except` would fail. Here the program's own class is used, as it is.
So is a function of the program's script, if it has the same code. On an executor, the running call takes the
place of the script: a future or a stored value uses the call's classes and global variables.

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
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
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
DEFINITIONS: Final = pickle.PROTO + b"\x05" + pickle.NONE + pickle.POP
"""The start of a pickle with definitions: see `code/definitions.py`."""


class _ClassState(NamedTuple):
    cls: type
    state: Any
    set_state: Callable[[type, Any], type]
    names: list[str]
    """The attributes in the state. This list also identifies the state."""


SentClasses = list[_ClassState]
_names_of: Final[WeakKeyDictionary[type, list[str]]] = WeakKeyDictionary()
"""For each class that was sent with its code, the attributes that were set last."""
_PERMANENT: Final = ("__module__", "__doc__")
"""Python cannot delete these. A pickle lacks them if a base has the same object."""


@dataclass
class SentCode:
    """The classes and functions that were unpickled by value, as collected by `recording`."""

    classes: SentClasses = field(default_factory=list)
    of_script: dict[str, Any] = field(default_factory=dict)
    """The functions and classes of the program's script, by their qualified names."""
    namespace: dict[str, Any] | None = None
    """The global variables of the script's functions. If it is set before, these functions join it."""
    kept_variables: Collection[str] = ()
    """The variables in `namespace` that the pickle must not replace."""
    codes: set[CodeType] = field(default_factory=set)
    """The bytecode of the functions that use `namespace`."""
    is_function: bool = False
    """Whether this is the function of a call, whose classes take precedence over all others."""


class Script:
    """The script of this process. An executor has a subclass, for the script of its running call."""

    def namespace(self) -> dict[str, Any] | None:
        """Return the script's global variables."""
        return vars(sys.modules["__main__"])

    def find(self, path: str) -> Any:
        """Return the function or class that has a qualified name, or None."""
        return pickling.find_in(sys.modules["__main__"], path)

    def add(self, path: str, obj: Any) -> None:
        """Note a function or class that a value has brought."""

    def code_of_call(self) -> Sequence[SentCode]:
        """Return what the program has sent for the running call."""
        return ()

    def load_definitions(self, body: bytes, buffers: Iterable[Any]) -> Any:
        """Return the objects in a pickle that starts with `DEFINITIONS`."""
        return load_with_code(body, buffers)


script = Script()


class _Thread(threading.local):
    recorded: SentCode | None = None


_thread: Final = _Thread()


@contextlib.contextmanager
def recording(code: SentCode) -> Iterator[SentCode]:
    """Collect the classes and functions that this thread unpickles by value within the block."""
    before, _thread.recorded = _thread.recorded, code
    try:
        yield code
    finally:
        _thread.recorded = before


def restore(classes: SentClasses) -> None:
    """Give classes the attributes with which they were recorded.

    All pickles of a class load as one class, so a later pickle may have set other values.
    """
    for cls, state, set_state, names in classes:
        if (before := _names_of.get(cls)) is not names:
            for name in {*(before or ())}.difference(names, _PERMANENT).intersection(vars(cls)):
                delattr(cls, name)
            set_state(cls, state)
            _names_of[cls] = names


def restore_unless_of_call(classes: SentClasses) -> None:
    """Restore the classes of a value, except those that the program has sent for the running call."""
    if outdated := [each for each in classes if _names_of.get(each.cls) is not each.names]:
        of_call = {id(each.cls) for code in script.code_of_call() for each in code.classes}
        restore([each for each in outdated if id(each.cls) not in of_call])


def replay(code: SentCode) -> None:
    """Repeat the side effects of a recorded unpickling, for an object that is used again."""
    restore_unless_of_call(code.classes)
    if _thread.recorded is not None:
        _thread.recorded.classes += code.classes
    for path, obj in code.of_script.items():
        _on_made(path, obj)


def load(body: bytes | memoryview, buffers: Iterable[Any] = ()) -> Any:
    """Return the object in a pickle. Raises what unpickling raises. Pickles refer to this function."""
    if len(body) >= 32:
        if body[:4] == DEFINITIONS:
            return script.load_definitions(bytes(body), buffers)
        checks_all_code = pickling.executors_python or program_modules is not None
        if _has_sent_class(body) or (checks_all_code and _has_code(body)):
            return load_with_code(body, buffers)
    return pickle.loads(body, buffers=buffers)


def load_with_code(body: bytes | memoryview, buffers: Iterable[Any]) -> Any:
    """Return the object in a pickle that may have classes or functions. Raises what unpickling raises."""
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


def _on_made(path: str, obj: Any) -> None:
    """Note a function or class of the script that was made from its code."""
    if _thread.recorded is not None:
        _thread.recorded.of_script[path] = obj
    else:
        script.add(path, obj)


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
        self._kept_variables: dict[FunctionType, Collection[str]] = {}
        """For each function that has joined a namespace: the variables that it must not replace."""
        self._is_whole_argument = False
        """Whether this is an argument with its own copy of the script's variables."""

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
            return functools.partial(self._set_class_state, functools.partial(_with_members, found))
        if name == internals.MAKE_FUNCTION:
            return functools.partial(self._function, found)
        if name == internals.SET_FUNCTION_STATE:
            return functools.partial(self._set_function_state, found)
        return found

    def _set_class_state(self, set_state: Callable[[type, Any], type], cls: type, state: Any) -> None:
        if cls in self._own:
            return
        if program_modules is None:
            set_state(cls, state)
            return
        sent, recorded = _ClassState(cls, state, set_state, [*state[0]]), _thread.recorded
        if self._is_whole_argument or (recorded is not None and recorded.is_function):
            restore([sent])
        else:
            restore_unless_of_call([sent])
        if recorded is not None:
            recorded.classes.append(sent)

    def _set_function_state(self, set_state: Callable[..., None], function: FunctionType, state: Any) -> None:
        if function in self._own:
            return
        if kept := self._kept_variables.get(function):
            variables = state[1]["__globals__"]
            state[1]["__globals__"] = {name: variables[name] for name in variables if name not in kept}
        set_state(function, state)

    def _function(self, make: Callable[..., FunctionType], *args: Any) -> FunctionType:
        """Return the script's own function, or make the one that was sent: see `pickling.SCRIPT_MARK`."""
        code, variables, name, *rest = args
        recorded = _thread.recorded
        path = (name or "").partition(pickling.SCRIPT_MARK)[2]
        may_exist = recorded is None or (recorded.namespace is not None and not recorded.is_function)
        own = script.find(path) if path and may_exist else None
        if type(own) is FunctionType and own.__code__ == code:
            self._own.add(own)
            return own
        variables, kept = self._namespace_for(code, variables)
        function = make(code, variables, name, *rest)
        self._kept_variables[function] = kept
        if path:
            if program_modules is not None:
                pickling.from_script.add(function)
            _on_made(path, function)
        return function

    def _namespace_for(self, code: CodeType, sent: dict[str, Any]) -> tuple[dict[str, Any], Collection[str]]:
        """Return the global variables for a function, and those of them that its pickle must not replace."""
        recorded = _thread.recorded
        if pickling.NAMESPACE_MARK not in sent:
            for each in script.code_of_call() if recorded is None else ():
                if each.namespace is not None and code in each.codes:
                    return each.namespace, each.namespace
            return sent, ()
        if recorded is None:
            self._is_whole_argument = True
            return sent, ()
        if recorded.namespace is None:
            recorded.namespace = sent
        elif not recorded.namespace:
            recorded.namespace.update(sent)
        recorded.codes.add(code)
        return recorded.namespace, recorded.kept_variables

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
            if program_modules is None and made in pickling.sent_classes:  # such as a class inside a function
                self._own.add(made)
            elif is_named:
                pickling.named_classes.add(made)
            if is_named and module == "__main__":
                _on_made(name, made)
            return made
        self._own.add(own)
        return own
