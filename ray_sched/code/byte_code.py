"""Reads from a function's bytecode which variables it uses, and how."""

from __future__ import annotations

import dis
import functools
import re
import sys
from collections.abc import Iterable, Iterator, Sequence, Set
from types import CodeType, FunctionType
from typing import Final, NamedTuple

Path = tuple[str, ...]
"""A variable and the attributes that are read from it: `a.b.c` is `("a", "b", "c")`."""

_GLOBAL: Final = ("LOAD_GLOBAL", "LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS")
_ATTRIBUTE: Final = ("LOAD_ATTR", "LOAD_METHOD")
_STORES_GLOBAL: Final = ("STORE_GLOBAL", "DELETE_GLOBAL")
_STORES_ATTRIBUTE: Final = ("STORE_ATTR", "DELETE_ATTR")
_STORES_CELL: Final = ("STORE_DEREF", "DELETE_DEREF")
_TAKES_NAMES: Final = ("CALL_KW", "IMPORT_NAME")
_MUTATES: Final = (*_STORES_ATTRIBUTE, *_STORES_CELL, "STORE_SUBSCR", "STORE_SLICE", "DELETE_SUBSCR")
_MUTATING_METHODS: Final = ("add", "append", "clear", "extend", "insert", "pop", "setdefault", "update")
_NULL: Final = re.compile(r"^NULL(\|self)? \+ | \+ NULL(\|self)?$")
"""How `dis` shows a load that begins a call."""
_IMPORTERS: Final = frozenset(("import_module", "__import__", "modules"))
UNKNOWN_MODULE: Final = "*"
"""Stands for a module that is only found when the function runs, such as one with a computed name."""


class Import(NamedTuple):
    module: str
    """Starts with dots if the import is relative."""
    paths: frozenset[Path]
    """What the function reads from the module. The empty path stands for the module itself."""


class Uses(NamedTuple):
    """What a function uses, including the functions that are defined in it."""

    global_paths: dict[str, frozenset[Path]]
    """For each global variable, the attributes that are read. The empty path stands for any other use."""
    local_paths: dict[str, frozenset[Path]]
    """The attributes that are read from local variables, and from those of enclosing functions."""
    imports: list[Import]
    stored_globals: Set[str]
    """The global variables that it assigns or deletes."""
    stores: bool
    """Whether it assigns to a global variable or to an attribute."""
    assigned: Set[str]
    """The names of those, except for the attributes of `self`. A call of `setattr` counts by that name."""
    finds_own_module: bool
    """Whether it has `sys.modules[__name__]` or `import_module(__name__)`."""
    lists_subclasses: bool
    passed: Set[str]
    """The global variables and attributes whose values it may use for more than calling them."""
    may_mutate: bool
    """Whether it assigns an item or an attribute, or names a method that changes a container."""
    texts: Sequence[str]
    """The strings in it, without the names of keywords and imports."""


@functools.lru_cache(maxsize=10_000)
def uses_of(code: CodeType) -> Uses:
    """Return what the function with this code uses."""
    global_paths: dict[str, frozenset[Path]] = {}
    local_paths: dict[str, frozenset[Path]] = {}
    imports: list[Import] = []
    aliases: list[tuple[str, Path, str]] = []  # a module, a path in it, and the local variable for that
    stored_globals: set[str] = set()
    assigned: set[str] = set()
    passed: set[str] = set()
    texts: list[str] = []
    stores_attribute = finds_own_module = may_mutate = False
    for inner in codes_in(code):
        steps = [step for step in dis.get_instructions(inner) if step.opname != "EXTENDED_ARG"]
        module = ""
        for index, step in enumerate(steps):
            kind = step.opname
            may_mutate |= kind in _MUTATES or (kind in _ATTRIBUTE and step.argval in _MUTATING_METHODS)
            if kind in (*_GLOBAL, *_ATTRIBUTE) and not _is_called(steps, index):
                passed.add(step.argval)
            if kind in _STORES_ATTRIBUTE:
                stores_attribute = True
                if names_of(steps[index - 1])[-1] != "self":
                    assigned.add(step.argval)
            elif kind == "LOAD_CONST":
                if steps[index + 1].opname not in _TAKES_NAMES:
                    constants = step.argval if type(step.argval) is tuple else [step.argval]
                    texts += [each for each in constants if type(each) is str]
            elif kind in _STORES_GLOBAL:
                stored_globals.add(step.argval)
            elif kind in _GLOBAL:
                _add(global_paths, step.argval, attributes_after(steps, index))
                finds_own_module |= step.argval == "__name__" and _is_module_key(steps, index)
            elif "LOAD_FAST" in kind or kind in ("LOAD_DEREF", "LOAD_CLASSDEREF"):
                *others, last = names_of(step)
                _add(local_paths, last, attributes_after(steps, index))
                for name in others if kind.startswith("LOAD") else ():
                    _add(local_paths, name, ())
            elif kind == "IMPORT_NAME":
                module = "." * steps[index - 2].argval + step.argval
                imports.append(Import(module, frozenset()))
                if steps[index - 1].argval == ("*",):
                    imports.append(Import(module, frozenset({()})))
                elif steps[index - 1].argval is None:  # `import a.b` gives `a`
                    module = module.partition(".")[0]
                    if "." in step.argval and steps[index + 1].opname == "IMPORT_FROM":  # `import a.b as c`
                        imports.append(Import(step.argval, frozenset({()})))
                    else:
                        aliases.append((module, (), _stored_in(steps[index + 1])))
            elif kind == "IMPORT_FROM":
                aliases.append((module, (step.argval,), _stored_in(steps[index + 1])))
        if importers := _IMPORTERS.intersection(inner.co_names):
            if importers != {"modules"}:
                imports.append(Import(UNKNOWN_MODULE, frozenset()))
            imports += [
                Import(text, frozenset({()}))
                for text in inner.co_consts
                if isinstance(text, str) and all(part.isidentifier() for part in text.split("."))
            ]
    for module, start, name in aliases:
        imports.append(Import(module, frozenset(start + path for path in local_paths.get(name, [()]))))
    assigned |= stored_globals | (global_paths.keys() & {"setattr", "delattr"})
    stores = stores_attribute or bool(assigned)
    lists_subclasses = any("__subclasses__" in inner.co_names for inner in codes_in(code))
    return Uses(
        global_paths, local_paths, imports, stored_globals, stores, assigned, finds_own_module,
        lists_subclasses, passed, may_mutate, texts,
    )  # fmt: skip


def _is_called(steps: Sequence[dis.Instruction], index: int) -> bool:
    """Return whether an instruction loads the function of a call."""
    if steps[index + 1].opname in _ATTRIBUTE:
        return False
    if sys.version_info >= (3, 13) and steps[index + 1].opname == "PUSH_NULL":
        return True
    first = index
    while steps[first].opname in _ATTRIBUTE:
        first -= 1
    loads = steps[first], steps[index]
    return steps[index].opname == "LOAD_METHOD" or any(_NULL.search(step.argrepr) for step in loads)


def _is_module_key(steps: Sequence[dis.Instruction], index: int) -> bool:
    """Return whether an instruction loads the name with which a module is looked up."""
    before = [step.argval for step in steps[max(index - 3, 0) : index] if step.opname != "PUSH_NULL"]
    return before[-2:] == ["modules", "get"] or any(name in before[-1:] for name in _IMPORTERS)


def assigned_cells(functions: Iterable[FunctionType]) -> set[int]:
    """Return the ids of the cells that some functions assign to, as `nonlocal` variables."""
    return {
        id(cell)
        for function in functions
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
        if name in _nonlocals_of(function.__code__)
    }


@functools.lru_cache(maxsize=10_000)
def _nonlocals_of(code: CodeType) -> frozenset[str]:
    """Return the variables of enclosing functions that a function or its inner functions assign to."""
    own = {step.argval for step in dis.get_instructions(code) if step.opname in _STORES_CELL}
    inner = [_nonlocals_of(each) for each in code.co_consts if isinstance(each, CodeType)]
    return frozenset(own.union(*inner).intersection(code.co_freevars))


def codes_in(code: CodeType) -> Iterator[CodeType]:
    """Yield the code of a function, and that of the functions that are defined in it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from codes_in(constant)


def _add(paths: dict[str, frozenset[Path]], name: str, path: Path) -> None:
    paths[name] = paths.get(name, frozenset()) | {path}


def attributes_after(steps: Sequence[dis.Instruction], index: int) -> Path:
    """Return the chain of attributes that is read from the value that this instruction loads."""
    end = index + 1
    while steps[end].opname in _ATTRIBUTE:
        end += 1
    return tuple(step.argval for step in steps[index + 1 : end])


def names_of(step: dis.Instruction) -> tuple[str, ...]:
    """Return the variables of an instruction. Since Python 3.13, it may have two."""
    return step.argval if isinstance(step.argval, tuple) else (step.argval,)


def _stored_in(step: dis.Instruction) -> str:
    return names_of(step)[0] if step.opname.startswith(("STORE_FAST", "STORE_DEREF")) else ""
