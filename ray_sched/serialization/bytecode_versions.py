"""Recognizes which version of Python has compiled the bytecode in a pickle, without unpickling it.

A pickle does not name its Python, and an interpreter crashes on the bytecode of another one. But each version
numbers its instructions in its own way, and all code begins with a few instructions for its cells and its
generator, followed by `RESUME`. So the bytecode itself names its Python, whoever has pickled it.

An instruction is two bytes: an opcode and an argument. Some are followed by inline caches, which are zeros.
Support for a new version of Python needs a row in `_BEGINNINGS`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Final

from ray_sched.wire.versions import PYTHON

BEFORE_RESUME: Final = "3.10 or earlier"
_ALIKE: Final = "3.11 or 3.12"
"""These two begin alike. Short code can be the same in both, and then both run it."""


def _beginning(before: list[int], resume: int) -> re.Pattern[bytes]:
    opcodes = re.escape(bytes(before))
    return re.compile(rb"(?s)(?:[%b].)*%b" % (opcodes, _instruction(resume, caches=0, argument=b"\0")))


def _any_of(caches_by_opcode: Mapping[int, int], *without_caches: int) -> re.Pattern[bytes]:
    instructions = {**dict.fromkeys(without_caches, 0), **caches_by_opcode}
    return re.compile(
        rb"(?s)(?:..)*?(?:%b)" % b"|".join(_instruction(*each) for each in instructions.items())
    )


def _instruction(opcode: int, caches: int, argument: bytes = b".") -> bytes:
    return rb"%b%b\x00{%d}(?!\x00)" % (re.escape(bytes([opcode])), argument, 2 * caches)


# The lists are COPY_FREE_VARS, MAKE_CELL, EXTENDED_ARG, RETURN_GENERATOR and POP_TOP.
_BEGINNINGS: Final = {
    "3.14": _beginning([60, 97, 69, 34, 31], resume=128),
    "3.13": _beginning([62, 94, 71, 35, 32], resume=149),
    _ALIKE: _beginning([149, 135, 144, 75, 1], resume=151),
}
# The first match decides. Most are instructions that the other version lacks, or gives other caches.
# Opcodes 173 to 176 end a `while` loop in 3.11. In 3.12, 173 with the argument 5 or 6 is `+x` or `(*x,)`.
_SIGNS: Final = (
    ("3.11", _any_of({25: 4, 106: 4, 107: 2, 116: 5, 160: 10, 166: 1}, 10, 82, 86, 93, 111, 112, 123, 148)),
    ("3.12", _any_of({25: 1, 106: 9, 107: 1, 116: 4, 141: 1, 171: 3}, 4, 5, 26, 27, 121, 127, 143, 150)),
    ("3.12", re.compile(rb"(?s)(?:..)*?\xad[\x05\x06]")),
    ("3.11", re.compile(rb"(?s)(?>(?:..)*?[\x72\x73\x80\x81].)(?:..)*?[\xad-\xb0]")),
)

_CODE_TYPE: Final = re.compile(b"CodeType")
_FRAME: Final = rb"(?:\x95.{8})?"
_CODE_ARGUMENTS: Final = re.compile(
    rb"(?s)\(%b(?:(?:K.|M..|J....)%b){5,6}(?:C(.)|B(....))" % (_FRAME, _FRAME)
)
"""In a pickle: the numbers with which the arguments of `CodeType` begin, and the length of the bytecode."""


def python_of(bytecode: bytes) -> str:
    """Return the version of Python that has compiled a `co_code`, such as "3.13" or "3.11 or 3.12"."""
    python = next((name for name, begins in _BEGINNINGS.items() if begins.match(bytecode)), BEFORE_RESUME)
    if python == _ALIKE:
        return next((name for name, sign in _SIGNS if sign.match(bytecode)), _ALIKE)
    return python


def runs_here(python: str) -> bool:
    """Return whether this process can run bytecode for which `python_of` has returned this version."""
    return PYTHON in python.split()


def other_python_in(pickles: Iterable[bytes | memoryview]) -> str:
    """Return the version of Python whose bytecode is in these pickles and cannot run here; "" if none is."""
    # A pickle names the type once, before its first code. It may contain further pickles.
    found = {_python_after(body, name.end()) for body in pickles for name in _CODE_TYPE.finditer(body)}
    return min((python for python in found if python and not runs_here(python)), key=len, default="")


def _python_after(body: bytes | memoryview, start: int) -> str:
    """Return the version of the first code from `start` on that has a single one; "" if there is no code."""
    python = ""
    for match in _CODE_ARGUMENTS.finditer(body, start):
        length = int.from_bytes(match[1] or match[2], "little")
        found = python_of(bytes(body[match.end() : match.end() + length]))
        if found in _ALIKE.split() or (found != _ALIKE and not python):
            return found
        python = _ALIKE
    return python


def warning_of_store(python: str) -> str:
    """Return the warning for a store whose functions have bytecode of another Python."""
    return (
        f"the store has functions from Python {python}, and this group runs Python {PYTHON}. Code from "
        "modules still runs. Jobs that need the code of a script wait: register their functions again, or go "
        f"back to Python {python} (docs/upgrading.md)"
    )
