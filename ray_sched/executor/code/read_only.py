"""Finds the large containers in a pickled function that its code only reads. Its calls can share them.

An example is the dictionary in `def transform(self, word): return self.numbers.get(word)`. The bytecode must
prove that no call changes it:

1. The container is a dictionary, a list or a set of immutable items.
2. The code reaches it through variables, attributes and the object's own methods.
3. The code only indexes it, searches it, iterates over it, or calls `len` or a method that reads.

Any other use of an object, such as passing it to a function, lets it *escape* with all that it contains.

This exists for speed: a map of that method with 100,000 words is about 50 times as fast as with a copy for
each item.
"""

from __future__ import annotations

import dis
import functools
import inspect
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from types import CodeType, FunctionType, MethodType
from typing import Any, Final, NamedTuple

from ray_sched.code.bindings import MISSING, parts_of
from ray_sched.code.byte_code import attributes_after, codes_in, names_of, uses_of
from ray_sched.code.captured import CONSTANTS

LEAST_ITEMS: Final = 1000
"""Smaller containers are copied quickly."""
_READS: Final = {"__getitem__", "__contains__", "__iter__", "__len__", "copy"}
_READING_METHODS: Final[Mapping[type, set[str]]] = {
    dict: _READS | {"get", "keys", "values", "items"},
    list: _READS | {"index", "count"},
    set: _READS | {"isdisjoint", "issubset", "issuperset", "intersection", "union", "difference"},
}
_SEE_LOCALS: Final = frozenset(("super", "locals", "vars", "eval", "exec"))
_STANDARD_HOOKS: Final = (
    "__getattribute__",
    "__reduce_ex__",
    "__reduce__",
    "__getstate__",
    "__setstate__",
    "__del__",
)
"""With its own version of one of these methods, an object may do anything with its attributes."""

_VARIABLE_OPCODES: Final = frozenset((*dis.haslocal, *dis.hasfree))
_JUMP_OPCODES: Final = frozenset((*dis.hasjrel, *dis.hasjabs))
_REORDER: Final = ("COPY", "SWAP", "DUP_", "ROT_")
_OPERATORS: Final = {"CONTAINS_OP": "__contains__", "GET_ITER": "__iter__"}


class _Use(NamedTuple):
    """One use of a variable. `a.b[1]` reads the attributes `b` and `__getitem__`."""

    attributes: tuple[str, ...]
    stored_in: str = ""
    """The local variable that gets the last attribute."""


def read_only_containers(function: Any, reachable: Callable[[list[Any]], Collection[int]]) -> set[int]:
    """Return the ids of the containers. `reachable` returns the ids of all that some objects contain."""
    flow = _Flow()
    flow.call(function)
    found = flow.containers - flow.global_ids
    return found and found.difference(reachable(flow.escaped))


class _Flow:
    """Follows the carried objects through the code."""

    def __init__(self) -> None:
        self.containers: set[int] = set()
        """The ids of the large containers with immutable items."""
        self.escaped: list[Any] = []
        self.global_ids: set[int] = set()
        """The ids of the objects that the code also reaches as global variables."""
        self._collected: set[int] = set()
        self._followed: set[tuple[FunctionType, str, int]] = set()

    def call(self, function: Any, *args: Any) -> None:
        """Follow a call that has these first arguments."""
        if type(function) is FunctionType:
            self._call_function(function, args)
        elif type(function) is MethodType:
            self.call(function.__func__, function.__self__, *args)
        elif type(function) is functools.partial:
            self.escaped += function.keywords.values()
            self.call(function.func, *function.args, *args)
        else:
            self.escaped += args
            self._collect(function)
            self._read(function, ("__call__",))

    def _call_function(self, function: FunctionType, args: Sequence[Any]) -> None:
        code, parts = function.__code__, parts_of(function)
        global_names = uses_of(code).global_paths.keys()
        if global_names & _SEE_LOCALS:
            self.escaped += function, *args
            return
        self.global_ids.update(id(function.__globals__.get(name)) for name in global_names)
        variables = {name: parts.pop(f"cell {name}", None) for name in code.co_freevars}
        variables.update(zip(code.co_varnames[: code.co_argcount], args, strict=False))
        self.escaped += *parts.values(), *args[code.co_argcount :]
        for name, value in variables.items():
            self._follow(function, name, value)

    def _follow(self, function: FunctionType, variable: str, value: Any) -> None:
        if type(value) in CONSTANTS or (function, variable, id(value)) in self._followed:
            return
        self._followed.add((function, variable, id(value)))
        self._collect(value)
        for use in _uses_by_variable(function.__code__).get(variable, ()):
            last = self._read(value, use.attributes)
            if use.stored_in and use.stored_in not in function.__code__.co_freevars:
                self._follow(function, use.stored_in, last)
            else:
                self.escaped.append(last)

    def _collect(self, value: Any) -> None:
        """Find the containers in an object and its attributes. Objects that cannot be followed escape."""
        if type(value) in CONSTANTS or id(value) in self._collected:
            return
        self._collected.add(id(value))
        if type(value) in _READING_METHODS and len(value) >= LEAST_ITEMS and _has_immutable_items(value):
            self.containers.add(id(value))
        elif _is_standard(type(value)):
            for attribute in getattr(value, "__dict__", {}).values():
                self._collect(attribute)
        else:
            self.escaped.append(value)

    def _read(self, value: Any, attributes: Sequence[str]) -> Any:
        """Follow a chain of attribute reads from `value`, and return the object at its end.

        Returns None if the chain ends in a method. If it cannot be followed, the object escapes.
        """
        for position, name in enumerate(attributes, 1):
            kind, is_last = type(value), position == len(attributes)
            if is_last and name in _READING_METHODS.get(kind, ()):
                return None
            own = getattr(value, "__dict__", {}) if _is_standard(kind) else {}
            member = inspect.getattr_static(kind, name, MISSING)
            if name in own and not hasattr(member, "__set__"):
                value = own[name]
                continue
            if is_last and _is_standard(kind) and type(member) is FunctionType:
                self.call(member, value)
            else:
                self.escaped.append(value)
            return None
        return value


def _is_standard(kind: type) -> bool:
    """Return whether the objects of a class only have attributes, and are pickled as these."""
    if any(base.__module__ == "builtins" for base in kind.__mro__[:-1]):
        return False
    return all(getattr(kind, name, None) is getattr(object, name, None) for name in _STANDARD_HOOKS)


def _has_immutable_items(container: Any) -> bool:
    return _are_immutable(container) and (type(container) is not dict or _are_immutable(container.values()))


def _are_immutable(items: Iterable[Any]) -> bool:
    others = {*map(type, items)} - CONSTANTS
    if others == {tuple}:
        return all(_are_immutable(each) for each in items if type(each) is tuple)
    return not others


@functools.lru_cache(maxsize=1000)
def _uses_by_variable(code: CodeType) -> Mapping[str, set[_Use]]:
    """Return the uses of local variables, also by the functions that are defined in this code."""
    uses = defaultdict[str, set[_Use]](set)
    for inner in codes_in(code):
        cells = (*inner.co_cellvars, *inner.co_freevars)
        steps = [step for step in dis.get_instructions(inner) if step.opname != "EXTENDED_ARG"]
        for index, step in enumerate(steps):
            if step.opcode not in _VARIABLE_OPCODES or "LOAD" not in step.opname:
                continue
            # Since Python 3.13, an instruction may load two variables.
            names = names_of(step)
            for position, name in enumerate(names, 1):
                if name not in cells or "DEREF" in step.opname:  # otherwise it only builds a closure
                    uses[name].add(_use_at(steps, index) if position == len(names) else _Use(()))
    return uses


def _use_at(steps: Sequence[dis.Instruction], index: int) -> _Use:
    """Return what the following instructions do with the value that this one loads."""
    attributes = attributes_after(steps, index)
    end = index + 1 + len(attributes)
    following = steps[end]
    if following.opname in ("STORE_FAST", "STORE_DEREF"):
        return _Use(attributes, following.argval)
    if following.opname in _OPERATORS:
        return _Use((*attributes, _OPERATORS[following.opname]))
    if _is_argument_of_len(steps[index - 1], steps[index], following):
        return _Use((*attributes, "__len__"))
    return _Use((*attributes, "__getitem__") if _is_indexed(steps[end:]) else attributes)


def _is_argument_of_len(before: dis.Instruction, load: dis.Instruction, following: dis.Instruction) -> bool:
    is_len = (before.opname, before.argval) == ("LOAD_GLOBAL", "len") and not load.is_jump_target
    return is_len and following.opname in ("PRECALL", "CALL") and following.arg == 1


def _is_indexed(steps: Sequence[dis.Instruction]) -> bool:
    """Return whether these instructions compute an index, and then read that item of the top of the stack."""
    if not steps[0].opname.startswith("LOAD_"):
        return False
    values_above = 0
    for step in steps:
        is_subscript = step.opname == "BINARY_SUBSCR" or (step.opname, step.argrepr) == ("BINARY_OP", "[]")
        if is_subscript and values_above == 1:
            return True
        values_above += dis.stack_effect(step.opcode, step.arg)
        if values_above <= 0 or step.opcode in _JUMP_OPCODES or step.opname.startswith(_REORDER):
            break
    return False
