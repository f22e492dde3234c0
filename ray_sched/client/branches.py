"""Detects conditions on placeholders while a DAG's function is traced (see `tracing.py`).

A *test* is one of the conditions that a placeholder cannot intercept: `y is None`, `isinstance`, `type`.

Python calls no method of an object for these. So this module follows the bytecode while the function runs, as
a debugger does, and keeps a copy of the top of Python's stack. It knows the values of variables, attributes,
items of lists and dictionaries, and results of Python functions.

A placeholder is never None, and is no instance of the program's classes. The DAG takes that branch, and its
executors check that the real value would have taken it, too.
"""

from __future__ import annotations

import contextlib
import dis
import inspect
import sys
from collections.abc import Iterator
from functools import lru_cache
from types import CodeType, FrameType, MemberDescriptorType
from typing import Any, Final, Protocol

from ray_sched.runtime.remote_errors import PACKAGE_FOLDER

UNKNOWN: Final[Any] = object()
"""Stands for a value that this module cannot know."""
_DEPTH: Final = 8
"""How many values of the stack are kept."""
_TESTING_NAMES: Final = frozenset(("isinstance", "type", "callable", "__class__"))
_NO_RESULT: Final = ("STORE_", "POP_", "JUMP", "NOP", "RESUME", "KW_NAMES", "NOT_TAKEN")
"""The instructions with these prefixes push no value."""


class Tests(Protocol):
    """Receives every test that the function makes, with any operands. `place` names the line."""

    def has_placeholder(self, value: Any) -> bool: ...
    def on_is(self, value: Any, other: Any, place: str) -> None: ...
    def on_isinstance(self, value: Any, classes: Any, place: str) -> None: ...
    def on_other(self, value: Any, place: str) -> None: ...


@contextlib.contextmanager
def watching(tests: Tests) -> Iterator[None]:
    """Report the tests in the functions that this thread calls, except those of Python and this package."""
    before = sys.gettrace()
    sys._getframe().f_trace_opcodes = True  # Python 3.12 reports instructions only after this
    sys.settrace(_Watcher(tests).on_call)
    try:
        yield
    finally:
        sys.settrace(before)


class _Watcher:
    def __init__(self, tests: Tests) -> None:
        self.tests = tests
        self.stacks: dict[FrameType, _Stack] = {}

    def on_call(self, frame: FrameType, event: str, argument: Any) -> Any:
        if self._is_followed(frame):
            self.stacks[frame] = _Stack(frame, self.tests)
            frame.f_trace = self.on_event  # Python 3.13 needs it before the next line
            frame.f_trace_opcodes = True
        elif frame.f_back not in self.stacks:
            return None
        frame.f_trace_lines = False
        return self.on_event

    def _is_followed(self, frame: FrameType) -> bool:
        """Return whether to follow the bytecode of a frame.

        Following is slow, so only code with tests is followed. In an installed package, the function must
        also get a placeholder.
        """
        file, package = frame.f_code.co_filename, str(frame.f_globals.get("__name__")).partition(".")[0]
        if (
            file.startswith(PACKAGE_FOLDER)
            or package in sys.stdlib_module_names
            or not _has_tests(frame.f_code)
        ):
            return False
        return "-packages" not in file or any(map(self.tests.has_placeholder, frame.f_locals.values()))

    def on_event(self, frame: FrameType, event: str, argument: Any) -> Any:
        if event == "opcode" and frame in self.stacks:
            self.stacks[frame].step()
        elif event == "return":
            self.stacks.pop(frame, None)
            if frame.f_back in self.stacks:
                self.stacks[frame.f_back].on_return(argument)
        return self.on_event


@lru_cache(maxsize=10_000)
def _has_tests(code: CodeType) -> bool:
    names = {dis.opname[opcode] for opcode in code.co_code[::2]}
    return not _TESTING_NAMES.isdisjoint(code.co_names) or any(
        name == "IS_OP" or name.startswith("MATCH_") or name.endswith("_NONE") for name in names
    )


@lru_cache(maxsize=1000)
def _instructions(code: CodeType) -> dict[int, dis.Instruction]:
    """Return the instructions by offset. The prefix of a long instruction stands for that instruction."""
    found: dict[int, dis.Instruction] = {}
    for each in reversed([*dis.get_instructions(code)]):
        found[each.offset] = found[each.offset + 2] if each.opname == "EXTENDED_ARG" else each
    return found


class _Stack:
    """The top of the stack of one frame."""

    def __init__(self, frame: FrameType, tests: Tests) -> None:
        self._frame = frame
        self._tests = tests
        self._instructions = _instructions(frame.f_code)
        self._values: list[Any] = [UNKNOWN] * _DEPTH
        self._latest: dis.Instruction | None = None

    def on_return(self, result: Any) -> None:
        """Note the result of a Python function that the latest instruction has called."""
        latest = self._latest
        if latest is not None and (latest.opname.startswith(("CALL", "LOAD_ATTR")) or _is_subscript(latest)):
            self._values[-1] = result

    def step(self) -> None:
        """Follow the instruction that the frame runs next."""
        instruction = self._instructions.get(self._frame.f_lasti)
        if instruction is None or instruction is self._latest or instruction.opname == "PRECALL":
            return
        if self._latest is not None and self._latest.opname == "STORE_FAST_LOAD_FAST":  # known only now
            self._values[-1] = self._variable(self._latest.argval[1])
        self._latest = instruction
        self._report(instruction)
        results = self._results(instruction)
        if instruction.opname == "CALL":  # Python 3.11 counts the arguments for PRECALL
            growth = -instruction.argval - 1
        else:
            growth = dis.stack_effect(instruction.opcode, instruction.arg, jump=False)
        values = self._values
        # Python pushes an empty slot before or after a function. Here both have the function.
        values = values + [results[0] if results else UNKNOWN] * growth if growth >= 0 else values[:growth]
        values = [UNKNOWN] * _DEPTH + values
        values[len(values) - len(results) :] = results
        self._values = values[-_DEPTH:]

    def _report(self, instruction: dis.Instruction) -> None:
        name, (*_, third, second, top) = instruction.opname, self._values
        place = f"line {self._frame.f_lineno} of {self._frame.f_code.co_filename}"
        if name.endswith("_NONE"):
            self._tests.on_is(top, None, place)
        elif name == "IS_OP":
            self._tests.on_is(second, top, place)
            self._tests.on_is(top, second, place)
        elif name == "CALL" and instruction.arg == 2 and third is isinstance:
            self._tests.on_isinstance(second, top, place)
        elif name == "MATCH_CLASS":
            self._tests.on_isinstance(third, second, place)
        elif (
            name in ("MATCH_SEQUENCE", "MATCH_MAPPING")
            or (name == "CALL" and instruction.arg == 1 and (second is type or second is callable))
            or (name == "LOAD_ATTR" and instruction.argval == "__class__")
        ):
            self._tests.on_other(top, place)

    def _results(self, instruction: dis.Instruction) -> list[Any]:
        """Return the values that an instruction leaves on top of the stack."""
        name, argument, values = instruction.opname, instruction.argval, self._values
        if name in ("LOAD_CONST", "LOAD_SMALL_INT"):
            return [argument]
        if name.startswith("LOAD_FAST") or name in ("LOAD_DEREF", "LOAD_GLOBAL", "LOAD_NAME"):
            return [*map(self._variable, argument if type(argument) is tuple else [argument])]
        if name == "PUSH_NULL":
            return [values[-1]]
        if name == "COPY" and argument <= _DEPTH:
            return [values[-argument]]
        if name == "BUILD_TUPLE" and 0 < argument <= _DEPTH:
            return [tuple(values[-argument:])]
        if name in ("LOAD_ATTR", "LOAD_METHOD"):
            return [_attribute(values[-1], argument)]
        if _is_subscript(instruction):
            return [_item(values[-2], values[-1])]
        if name == "CALL" and argument in (1, 2) and type(values[-argument - 1]) is _Get:
            return [_item(values[-argument - 1].dictionary, values[-argument])]
        if name == "BINARY_OP" and instruction.argrepr == "|":  # as in `int | None`
            return [(values[-2], type(None) if values[-1] is None else values[-1])]
        return [] if name.startswith(_NO_RESULT) else [UNKNOWN]

    def _variable(self, name: str) -> Any:
        frame = self._frame
        for variables in (frame.f_locals, frame.f_globals, frame.f_builtins):
            if name in variables:
                return variables[name]
        return UNKNOWN


class _Get:
    """Stands for the method `get` of a dictionary."""

    def __init__(self, dictionary: dict[Any, Any]) -> None:
        self.dictionary = dictionary


def _is_subscript(instruction: dis.Instruction) -> bool:
    """Return whether an instruction is `a[b]`. Since Python 3.14, that is an ordinary operator."""
    name = instruction.opname
    return name == "BINARY_SUBSCR" or (name == "BINARY_OP" and instruction.argrepr == "[]")


def _attribute(owner: Any, name: str) -> Any:
    """Return an attribute, without running code of the program."""
    if type(owner) is dict and name == "get":
        return _Get(owner)
    found = inspect.getattr_static(owner, name, UNKNOWN)
    # The second type is that of the fields of all named tuples.
    if type(found) in (MemberDescriptorType, type(inspect.ArgInfo.args)):
        with contextlib.suppress(AttributeError, TypeError):
            return found.__get__(owner)
    return found


def _item(container: Any, key: Any) -> Any:
    """Return an item, without running code of the program."""
    if type(container) in (list, tuple, dict) and type(key) in (int, str):
        with contextlib.suppress(LookupError, TypeError):
            return container[key]
    return UNKNOWN
