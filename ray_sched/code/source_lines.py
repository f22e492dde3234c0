"""The source lines of functions that are sent as bytecode, so that tracebacks from executors show them.

Such functions are those of scripts and notebooks, lambdas and closures. Their pickles have no file names.
"""

from __future__ import annotations

import functools
import linecache
import re
from collections.abc import Iterable, Sequence
from types import CodeType, FunctionType
from typing import Final

from ray_sched.code.byte_code import codes_in
from ray_sched.serialization import pickling
from ray_sched.serialization.own_modules import is_own
from ray_sched.serialization.values import sendable
from ray_sched.wire import cloudburst_pb2 as cb

NO_FILE: Final = "<dynamic-code>"
"""The file name that cloudpickle gives to code."""
_FRAME: Final = re.compile(rf'^(.*)File "{NO_FILE}", line (\d+), in (.*)\n', re.MULTILINE)


def lines_of(functions: Iterable[FunctionType]) -> list[cb.SourceLines]:
    """Return the source lines of the program's functions that executors do not import."""
    codes = [
        each.__code__
        for each in functions
        if is_own(each.__globals__.get("__name__") or "") and pickling.home_of(each) is None
    ]
    return [lines for code in dict.fromkeys(codes) if (lines := _lines_of(code, code.co_filename)).text]


@functools.lru_cache(maxsize=1000)
def _lines_of(code: CodeType, file: str) -> cb.SourceLines:
    """Return the source lines of a code object. Equal code may come from different files, hence `file`."""
    codes = [*codes_in(code)]
    last = max((line or 0 for each in codes for _, _, line in each.co_lines()), default=0)
    text = "".join(linecache.getlines(file)[code.co_firstlineno - 1 : last])
    names = dict.fromkeys(each.co_name for each in codes)
    return cb.SourceLines(
        file=sendable(file), first=code.co_firstlineno, text=sendable(text), functions=names
    )


def lines_at(known: Sequence[cb.SourceLines], function: str, number: int) -> cb.SourceLines | None:
    """Return the source of the function that has this name and this line."""
    fitting = (each for each in known if function in each.functions and each.first <= number)
    return next((each for each in fitting if number <= each.first + each.text.count("\n")), None)


def with_lines(traceback: str, known: Sequence[cb.SourceLines]) -> str:
    """Add the files and lines to a traceback. A frame stays as it is unless exactly one line fits."""

    def shown(frame: re.Match[str]) -> str:
        margin, number, function = frame[1], int(frame[2]), frame[3]
        fitting = {
            (each.file, line.strip())
            for each in known
            if function in each.functions
            for at, line in enumerate(each.text.rstrip("\n").split("\n"), each.first)
            if at == number
        }
        if len(fitting) != 1:
            return frame[0]
        [(file, line)] = fitting
        return f'{margin}File "{file}", line {number}, in {function}\n{margin}  {line}\n'

    return _FRAME.sub(shown, traceback)
