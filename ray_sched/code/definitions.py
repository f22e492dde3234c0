"""Gives each call the program's code and variables. Start reading here.

A script has no file that executors could import. So its *definitions*, the functions and classes, are pickled
with the global variables that they use.

1. A *version* is a function with the definitions in a call's arguments, and with all variables that they
   reach (`function_code.py`). It is registered as a function of its own. If the program changes any of it, or
   an argument needs more, that is another version (`client/uploads/registration.py`).
2. Each variable and definition is pickled by itself (`variables.py`). An executor's process has one namespace
   for the script, and assigns only what differs from its earlier versions (`executor/code/mirror.py`).
3. An argument only names its definitions. This module pickles it, and collects what it needs.
4. Futures and shared values were pickled before the call, with their code. Each knows which definitions it
   may contain, and the call's version gets these, too. They load as that version's
   (`serialization/unpickling.py`). So do the arguments of jobs, which other programs must be able to read.
"""

from __future__ import annotations

import inspect
import sys
from collections import OrderedDict
from collections.abc import Collection, Iterable
from contextvars import ContextVar
from operator import attrgetter
from types import CellType, CodeType, FunctionType
from typing import Any, Final
from weakref import WeakKeyDictionary

from ray_sched.code.bindings import MISSING
from ray_sched.code.byte_code import codes_in, uses_of
from ray_sched.code.captured import CACHED, CONSTANTS, Captured, is_code
from ray_sched.code.contents import has_identity
from ray_sched.core.bounded_dict import BoundedDict
from ray_sched.runtime import placeholders
from ray_sched.serialization import own_modules, pickling, unpickling
from ray_sched.serialization.pickling import PickledCall

MAX_TEMPLATES: Final = 10_000
MAX_STORED_VALUES: Final = 100_000
_OF_HANDLES: Final = placeholders.__name__.encode(), b"ray_sched.client."
"""The pickles of futures and shared values name these modules."""
_COMPREHENSIONS: Final = ("<listcomp>", "<dictcomp>", "<setcomp>", "<genexpr>")

ReachedCode = frozenset[Any]
"""The functions and classes of the program that a value may contain."""

may_name: Final = ContextVar("may_name", default=False)
"""Whether only native executors read the arguments that are pickled now, and will get a version for them."""


# --- what the pickles of arguments and results call ---


def class_of(identity: str) -> type:
    version = unpickling.running()
    return (
        version.classes[identity]
        if version and identity in version.classes
        else pickling.sent_classes[identity]
    )


def class_in_result(identity: str, path: str) -> Any:
    """Return the class that the program has sent. If that no longer exists, return its successor."""
    sent = pickling.sent_classes.get(identity)
    return attrgetter(path)(sys.modules["__main__"]) if sent is None else sent


def function_of(path: str) -> Any:
    version = unpickling.running()
    return version.named[path] if version else pickling.find_in(sys.modules["__main__"], path)


def namespace_of(code: CodeType) -> dict[str, Any]:
    if version := unpickling.running():
        return version.namespaces[code]
    return next(each.__globals__ for each in reversed([*_templates.values()]) if each.__code__ == code)


def argument_at(position: int) -> Any:
    version = unpickling.running()
    assert version is not None
    version.is_spent = True
    return version.arguments[position]


# --- pickling arguments ---


class WholeArgument:
    """An argument that has an object in common with a variable. It is a part of its call's version."""

    def __init__(self, value: Any, position: int) -> None:
        self.value = value
        self.position = position


def is_definition(obj: Any) -> bool:
    """Return whether an object is a class or function that an executor can only get from a pickle."""
    if type(obj) is CACHED or (type(obj) is FunctionType and obj not in pickling.made_by):
        is_of_script = type(obj) is FunctionType and pickling.is_script(obj.__globals__)
        return is_of_script or (obj.__module__ == "__main__" and pickling.is_named(obj))
    return issubclass(type(obj), type) and obj.__module__ == "__main__"


def reduce_to_name(definition: Any, pickler: pickling.ByName) -> Any:
    """Return the reduce value for a definition that the call's version has. A closure keeps its values."""
    if issubclass(type(definition), type):
        pickling.note_code(definition)
        return class_of, (pickling.identity_of(definition),)
    if pickling.is_named(definition):
        pickling.note_code(definition)
        return function_of, (definition.__qualname__,)
    reduced = pickling.ByName.reducer_override(pickler, definition)
    return pickling.with_globals(PickledCall(namespace_of, definition.__code__), reduced)


def has_defaults_by_value(function: Any) -> bool:
    """Return whether an object is a closure with default values that may be variables of a module."""
    if type(function) is not FunctionType or not own_modules.tops() or pickling.is_named(function):
        return False
    defaults = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
    is_own = own_modules.is_own(function.__module__ or "builtins")
    return is_own and not CONSTANTS.issuperset(map(type, defaults)) and not pickling.home_of(function)


def _module_objects(function: FunctionType) -> pickling.References:
    """Return the mutable objects in the global variables of modules that a function reaches."""
    return {
        id(value): (place.module, place.name)
        for place, value in Captured(function).variables.items()
        if not place.owner and value is not MISSING and type(value) not in CONSTANTS and not is_code(value)
    }


class _ArgumentPickler(pickling.ByName):
    def __init__(self, protocol: int, buffers: list[memoryview] | None) -> None:
        super().__init__(protocol, pickling.collecting(buffers))
        self.named: list[Any] = []

    def reducer_override(self, obj: Any) -> Any:
        if not is_code(obj):
            return super().reducer_override(obj)
        if has_defaults_by_value(obj):
            self.references = {**self.references, **_module_objects(obj)}
            pickling.note_code(frozenset([obj]))  # its template has no default values
        if is_definition(obj) and may_name.get():
            self.named.append(obj)
            return reduce_to_name(obj, self)
        return super().reducer_override(obj)


def _dumps_argument(obj: Any, protocol: int, buffers: list[memoryview] | None) -> bytes:
    pickler = _ArgumentPickler(protocol, buffers)
    body = pickler.dumps(obj)
    objects = objects_used_by(pickler.named) if pickler.named else ()
    if (
        not objects
        or pickler.memo.copy().keys().isdisjoint(objects)
        or any(map(body.__contains__, _OF_HANDLES))
    ):
        return body
    position = sum(type(each) is WholeArgument for each in pickling.met_code.get() or ())
    pickling.note_code(WholeArgument(obj, position))
    return pickling.ByName(protocol, pickling.collecting(buffers)).dumps(PickledCall(argument_at, position))


pickling.dumps_argument = _dumps_argument
_variables_of: Final = WeakKeyDictionary[Any, list[str]]()


def objects_used_by(definitions: Iterable[Any]) -> set[int]:
    """Return the ids of the mutable objects in the script's global variables that some definitions use."""
    script, names = vars(sys.modules["__main__"]), set[str]()
    for each in map(_general, definitions):
        if each not in _variables_of:
            _variables_of[each] = [name for owner, name in Captured(each).assigned if owner == id(script)]
        names.update(_variables_of[each])
    return {id(value) for value in map(script.get, names) if value is not None and has_identity(value)}


# --- what a version needs ---

_templates: Final = BoundedDict[tuple[CodeType, int], FunctionType](MAX_TEMPLATES)


def _template(code: CodeType, namespace: dict[str, Any]) -> FunctionType:
    """Return the function that stands for all closures and lambdas with this code. Its cells are empty."""
    if (template := _templates.get(key := (code, id(namespace)))) is None:
        template = FunctionType(code, namespace, None, None, tuple(CellType() for _ in code.co_freevars))
        if unpickling.program_modules is None:  # an executor must be able to free its namespaces
            _templates[key] = template
    return template


def _general(code: Any) -> Any:
    """Return the template of a closure, and other code as it is."""
    is_closure = type(code) is FunctionType and not (pickling.is_named(code) or pickling.home_of(code))
    return _template(code.__code__, code.__globals__) if is_closure else code


def needed_for(met: Iterable[Any]) -> ReachedCode:
    """Return what a call's version must have, given the `pickling.met_code` of its arguments."""
    found = set[Any]()
    for each in met:
        if type(each) is frozenset:  # the code of an input
            found.update(each)
        elif type(each) is not FunctionType or _is_programs(each.__globals__) or is_definition(each):
            found.add(_general(each))
    return frozenset(found)


def missing_in(captured: Captured, pickled: Collection[Any], code: ReachedCode) -> ReachedCode:
    """Return the code that a version lacks. `pickled` is the `pickling.met_code` of its function."""

    def is_there(each: Any) -> bool:
        if issubclass(type(each), type) and each.__module__ != "__main__":
            return captured.has(each)
        return is_definition(each) and each in pickled and captured.has(each) and not _is_wrapper(each)

    return frozenset(each for each in code if not is_there(each))


def _is_wrapper(definition: Any) -> bool:
    """Return whether a pickle makes a function by calling a decorator, so that no version lists it."""
    return type(definition) is CACHED or pickling.is_generic(definition)


def parts_for(code: ReachedCode) -> dict[str, Any]:
    """Return further code as `unpickling.whole` takes it. Equal sets have the same order."""
    whole = {each.position: each.value for each in code if type(each) is WholeArgument}
    definitions = sorted((each for each in code if type(each) is not WholeArgument), key=_order)
    return {
        "definitions": definitions,
        "named": {
            each.__qualname__: each for each in definitions if _is_wrapper(each) and is_definition(each)
        },
        "arguments": [*map(whole.get, range(max(whole, default=-1) + 1))],
    }


def _order(code: Any) -> tuple[str, int]:
    return str(getattr(code, "__qualname__", "")), id(code)


def captured_with(function: Any, code: ReachedCode) -> Captured:
    """Return what a function and further code refer to."""
    parts = parts_for(code)
    return Captured(function, *parts["arguments"], *parts["definitions"])


# --- futures, shared values and stored values ---

_by_store_key: Final = OrderedDict[str, ReachedCode]()
"""`in_value` for what this program has stored."""
_of_earlier_keys: ReachedCode = frozenset()
"""The union of the entries that had no room. Any other key may be one of theirs."""


def note_stored(key: str, code: Iterable[Any]) -> None:
    """Remember the code in a stored value. An executor does not: it must be able to free its versions."""
    global _of_earlier_keys
    if unpickling.program_modules is None and (reached := in_value(code)):
        _by_store_key[key] = reached
    else:
        _by_store_key.pop(key, None)
    if len(_by_store_key) > MAX_STORED_VALUES:
        _of_earlier_keys |= _by_store_key.popitem(last=False)[1]


def in_stored_value(key: str) -> ReachedCode:
    """Return the code that this program may have stored under a key."""
    return _by_store_key.get(key, _of_earlier_keys)


def in_value(code: Iterable[Any]) -> ReachedCode:
    """Return the definitions whose current version a call needs if a value in its input has this code.

    Closures and local classes are replaced by what they have in common with their siblings. So the result is
    never larger than the program, even in a long chain of calls.
    """
    found = set[Any]()
    for each in code:
        if type(each) is frozenset:  # the code of an input
            found.update(in_value(each) if any(map(has_defaults_by_value, each)) else each)
        elif issubclass(type(each), type) and not pickling.is_named(each):
            methods = [member for member in vars(each).values() if type(member) is FunctionType]
            parts = in_value([*methods, *each.__bases__])
            was_redefined = "<" not in each.__qualname__ and (parts or each.__bases__ == (object,))
            found.update([each] if was_redefined else parts)
        elif type(each) is FunctionType and not pickling.is_named(each):
            found.update(_templates_for([each.__code__], each.__globals__))
        elif callable(each) and own_modules.is_own(str(each.__module__)):
            found.add(each)
    return frozenset(found)


def in_results(captured: Captured) -> ReachedCode:
    """Return what `in_value` does for the results of a function: its classes and inner functions."""
    found = set(in_value([*captured.classes, *_passed_functions(captured.functions)]))
    for function in captured.functions:
        _, *inner = codes_in(function.__code__)
        found.update(_templates_for(filter(_is_function, inner), function.__globals__))
    return frozenset(found)


def _passed_functions(functions: list[FunctionType]) -> list[FunctionType]:
    """Return the functions of modules that the first one may return: those that are not only called."""
    of_modules = [each for each in functions[1:] if "." not in each.__qualname__ and pickling.home_of(each)]
    if not of_modules:
        return []
    named = {name for each in functions for code in codes_in(each.__code__) for name in code.co_names}
    only_called = {functions[0].__name__, *named}.difference(
        *[uses_of(each.__code__).passed for each in functions]
    )
    return [each for each in of_modules if each.__name__ not in only_called]


def _is_function(code: CodeType) -> bool:
    """Return False for the code of a class's body, or of a comprehension."""
    return bool(code.co_flags & inspect.CO_NEWLOCALS) and code.co_name not in _COMPREHENSIONS


def _is_programs(variables: dict[str, Any]) -> bool:
    return own_modules.is_own(variables.get("__name__") or "")


def _templates_for(codes: Iterable[CodeType], variables: dict[str, Any]) -> list[FunctionType]:
    """Return the templates for those codes that use variables of the script or of the program's modules."""
    using = [code for code in codes if not variables.keys().isdisjoint(uses_of(code).global_paths)]
    return [_template(code, variables) for code in using] if _is_programs(variables) else []
