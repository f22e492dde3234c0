"""Replaces *foreign* bytecode while a pickle loads: that of another version of Python, which must never run.

- A class of a module is imported. For a class of a script, the reader's own of that name is used.
- A function of a module gets its code from the module's source. It keeps the variables that were sent with
  it. This includes closures, and so the wrappers of this package (`pickling.by_value`). Stored wrappers thus
  run today's code: if a wrapper's free variable changes its meaning, it needs a new name.
- All other code becomes a *stand-in*, which raises OtherPythonError when it is called.
"""

from __future__ import annotations

import gc
import importlib
from collections.abc import Container, Iterator
from contextlib import suppress
from inspect import CO_VARARGS, CO_VARKEYWORDS
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple

from ray_sched.errors import OtherPythonError
from ray_sched.serialization import pickling
from ray_sched.serialization.bytecode_versions import python_of, runs_here
from ray_sched.wire.versions import PYTHON


class _Outline(NamedTuple):
    """What all versions of Python compile alike."""

    name: str
    parameters: tuple[str, ...]
    free_variables: tuple[str, ...]


class _Sent(NamedTuple):
    """A code object in the pickle."""

    stand_in: CodeType
    outline: _Outline
    qualified_name: str | None
    """Code has one since Python 3.11."""
    line: int


def other_python_error(name: str, python: str) -> OtherPythonError:
    if pickling.executors_python in python.split():
        return pickling.other_python(f"their function {name} cannot run here")
    return OtherPythonError(
        f"{name} exists only as bytecode of Python {python}, which Python {PYTHON} cannot run: register the "
        f"function or store the value again, or go back to Python {python}"
    )


def _refuse(*args: Any, **keywords: Any) -> None:
    """The code of a stand-in. It runs with the global variables of the function that it replaces."""
    from ray_sched.serialization.foreign_code import other_python_error  # noqa: PLW0406

    raise other_python_error("<name>", "<python>")


def imported(name: str | None) -> ModuleType | None:
    """Return a module; None for a script, or if the import fails."""
    if name and name not in ("__main__", "__mp_main__"):
        with suppress(Exception):
            return importlib.import_module(name)
    return None


class ForeignCode:
    """The code in one pickle from this version of `python`."""

    def __init__(self, python: str) -> None:
        self._python = python
        self._sent: dict[int, _Sent] = {}
        """By the id of the stand-in."""
        self._compiled: dict[ModuleType, list[CodeType]] = {}
        self._without_source: list[CodeType] = []

    def make_code(self, *arguments: Any) -> CodeType:
        """Take the place of `CodeType`: return a stand-in, or the code if it runs here."""
        if len(arguments) < 16:  # before Python 3.8, no parameter was positional-only
            arguments = arguments[0], 0, *arguments[1:]
        positional, _, keyword_only, _, _, flags, bytecode, _, _, variables, _, name, *rest = arguments
        if runs_here(python_of(bytecode)):
            return CodeType(*arguments)
        qualified_name, line = rest[:2] if isinstance(rest[0], str) else (None, rest[0])
        outline = _Outline(name, _parameters(variables, positional + keyword_only, flags), rest[-2])
        texts: dict[Any, str] = {"<name>": repr(qualified_name or name), "<python>": self._python}
        constants = tuple(texts.get(each, each) for each in _refuse.__code__.co_consts)
        stand_in = _refuse.__code__.replace(
            co_name=name, co_consts=constants, co_freevars=outline.free_variables
        )
        self._sent[id(stand_in)] = _Sent(stand_in, outline, qualified_name, line)
        return stand_in

    def from_source(self, code: CodeType, variables: dict[str, Any]) -> CodeType:
        """Return the code for a function with these global variables; `code` itself if it has no source."""
        if (sent := self._sent.get(id(code))) is None:
            return code
        module = imported(variables.get("__name__"))
        found = [each for each in self._code_in(module) if _is_like(each, sent)] if module else []
        if len(found) > 1 or sent.outline.name == "<lambda>":
            found = [each for each in found if each.co_firstlineno == sent.line]
        if len(found) != 1:
            self._without_source.append(code)
            return code
        for each in _with_inner_code(found[0]):  # an edited source may read further variables
            for name in vars(module).keys() & each.co_names:
                variables.setdefault(name, vars(module)[name])
        return found[0]

    def _code_in(self, module: ModuleType) -> list[CodeType]:
        if module not in self._compiled:
            self._compiled[module] = []
            with suppress(Exception):  # it may have no source
                loader: Any = module.__spec__ and module.__spec__.loader
                self._compiled[module] += _with_inner_code(loader.get_code(module.__name__))
        return self._compiled[module]

    def check_all_replaced(self) -> None:
        """Raise OtherPythonError if a function of the pickle has no source."""
        if self._without_source:
            raise self._error(self._without_source[0])

    def check_unused(self, loaded: list[Any], made: Container[int]) -> None:
        """Raise OtherPythonError if the loaded objects refer to a stand-in.

        The methods that were sent with an imported class are stand-ins that nothing refers to. `made` has the
        ids of the functions and classes that the pickle has created. The search enters no others.
        """
        to_visit = [*loaded] if self._sent else []
        seen: set[int] = set()
        while to_visit:
            each = to_visit.pop()
            if id(each) in self._sent:
                raise self._error(each)
            kind = type(each)
            if issubclass(kind, (ModuleType, type, FunctionType)) and id(each) not in made:
                continue
            if id(each) not in seen and (parts := gc.get_referents(each)):
                seen.add(id(each))
                to_visit += [*parts, kind]

    def _error(self, stand_in: CodeType) -> OtherPythonError:
        sent = self._sent[id(stand_in)]
        return other_python_error(repr(sent.qualified_name or sent.outline.name), self._python)


def _parameters(variables: tuple[str, ...], named: int, flags: int) -> tuple[str, ...]:
    return variables[: named + (flags & (CO_VARARGS | CO_VARKEYWORDS)).bit_count()]


def _is_like(code: CodeType, sent: _Sent) -> bool:
    parameters = _parameters(code.co_varnames, code.co_argcount + code.co_kwonlyargcount, code.co_flags)
    has_name = sent.qualified_name in (None, code.co_qualname)
    return has_name and sent.outline == (code.co_name, parameters, code.co_freevars)


def _with_inner_code(code: CodeType) -> Iterator[CodeType]:
    yield code
    for each in code.co_consts:
        if type(each) is CodeType:
            yield from _with_inner_code(each)
