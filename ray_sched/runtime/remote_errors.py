"""The errors of functions: an executor sends them in parts, and the client raises them again."""

from __future__ import annotations

import contextlib
import linecache
import os
import re
import sys
import traceback
from typing import Final

import ray_sched
from ray_sched.core.catalog.registry import GENERATED_MARK
from ray_sched.errors import (
    CallCancelledError,
    ExecutionError,
    ExecutorDiedError,
    KeyMissingError,
    OutOfMemoryError,
    RefusedError,
    ResultLostError,
    TimeLimitError,
    failed,
)
from ray_sched.runtime.error_pickles import _with_type as _with_type  # for stored pickles: see `moved`
from ray_sched.runtime.error_pickles import describe as describe
from ray_sched.runtime.error_pickles import pickled as pickled
from ray_sched.runtime.error_pickles import unpickled
from ray_sched.serialization.own_modules import is_own
from ray_sched.serialization.values import sendable
from ray_sched.wire import cloudburst_pb2 as cb

PACKAGE_FOLDER: Final = os.path.dirname(ray_sched.__file__) + os.sep
MAX_TRACEBACK: Final = 20_000
"""The most characters of a traceback. Of a longer one, the end is sent."""
MAX_LINE: Final = MAX_TRACEBACK // 2
_HASH: Final = re.compile(GENERATED_MARK + r"[0-9a-f]{12}(?:-[0-9a-f]+)*(?:\Wb\d+w\d+r\d+p\w*)?")
"""The generated part of a name. It may end with the function's settings."""


class RemoteTraceback(Exception):
    """The cause of a function's error: its traceback on the executor."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.text = text

    def __str__(self) -> str:
        return self.text


def error_of(value: cb.Value, refused: RefusedError, what: str, why: str) -> BaseException:
    """Return the exception for an error value.

    `refused` is the error in its body, which is all that Cloudburst programs send. `what` names the call, and
    `why` is the command that shows what happened to it.
    """
    remote = value.error
    if not remote.input_id:
        return _error_of(remote, refused, what, why)
    source = f"{title(remote.input_name)!r} (call {remote.input_id})"
    if remote.cause == cb.RemoteError.CANCELLED:
        return ExecutionError(f"{what} did not run: an argument was cancelled, the result of {source}")
    error = _error_of(remote, refused, f"function {source}", why)
    add_note(error, f"{what} did not run: it needs the result of {source}, and this is its error")
    return error


def add_note(error: BaseException, note: str) -> None:
    """Let a text be shown with an error's traceback."""
    with contextlib.suppress(Exception):  # the error's class may be frozen
        error.add_note(note)


def _error_of(remote: cb.RemoteError, refused: RefusedError, what: str, why: str) -> BaseException:
    if remote.cause == cb.RemoteError.RESULT_LOST:
        return ResultLostError(f"{what}: {refused}")
    if remote.cause == cb.RemoteError.TIME_LIMIT:
        return TimeLimitError(f"{what} {refused}")
    if remote.cause == cb.RemoteError.CANCELLED:
        return CallCancelledError(f"{what} {refused}")
    error: BaseException | None
    if remote.cause != cb.RemoteError.RAISED:
        kind = OutOfMemoryError if remote.cause == cb.RemoteError.OUT_OF_MEMORY else ExecutorDiedError
        error = kind(str(failed(what, refused, why)))
    elif (error := unpickled(remote.pickled)) is None:
        error = failed(what, refused, why)
    if remote.traceback:
        where = f"function {title(remote.function)!r}" if remote.function else what
        where += f" of {what}" if remote.function and what.startswith("DAG") else ""
        lines = _with_source(remote.traceback)
        cause = RemoteTraceback(f'\n"""\nIn {where}:\n{lines}"""\nMore: {why}')
        object.__setattr__(error, "__cause__", cause)  # the error's class may be frozen
    return error


def title(name: str) -> str:
    """Return the name of a function or DAG without the hash of its content."""
    return str(name).partition(GENERATED_MARK)[0]


def without_hashes(text: str) -> str:
    """Return a text with the titles of the functions and DAGs that it names."""
    return _HASH.sub("", text)


def _with_source(trace: str) -> str:
    """Add the source lines that the executor does not have: those of functions among the arguments."""
    modules = [module for name, module in list(sys.modules.items()) if is_own(name)]
    files = [file for module in modules if (file := getattr(module, "__file__", None))]

    def shown(found: re.Match[str]) -> str:
        line, function = int(found[1]), found[2]
        for file in files:
            if _is_in(file, line, function):
                source = linecache.getline(file, line).strip()
                return f'File "{file}", line {line}, in {function}\n    {source}\n'
        return found[0]

    return re.sub(r'File "<dynamic-code>", line (\d+), in (.*)\n', shown, trace)


def _is_in(file: str, line: int, function: str) -> bool:
    """Return whether this line of a file seems to belong to a function of this name."""
    text = linecache.getline(file, line)
    if function.startswith("<"):  # a lambda, or a comprehension
        return function.strip("<>") in text or " for " in text
    indent = len(text) - len(text.lstrip())
    for above in range(line, 0, -1):
        text = linecache.getline(file, above)
        if (found := re.match(r"(\s*)(?:async )?def (\w+)", text)) and (
            above == line or len(found[1]) < indent
        ):
            return found[2] == function
    return False


# --- for executors ---


def is_internal_frame(file: str, function: str) -> bool:
    """Return whether code belongs to this package, or to a function made by `pickling.by_value`."""
    return file.startswith(PACKAGE_FOLDER) or function.startswith("ray_sched_")


def trace_of(error: BaseException) -> str:
    """Return the traceback as text, from the user's first line on, with the error's causes and notes."""
    try:
        frames = BaseException.__dict__["__traceback__"].__get__(error)
        while frames is not None and is_internal_frame(
            frames.tb_frame.f_code.co_filename, frames.tb_frame.f_code.co_name
        ):
            frames = frames.tb_next
        lines = traceback.format_exception(type(error), error, frames)
        # A long message must not push the frames out.
        shown = [line if len(line) <= MAX_LINE else f"{line[:MAX_LINE]} ...\n" for line in lines]
        return sendable("".join(shown)[-MAX_TRACEBACK:])
    except BaseException:
        return ""


def place_of(error: BaseException) -> str:
    """Return the innermost line of user code in the traceback; empty if there is none."""
    try:
        # Not `error.__traceback__`: the error's class may override it.
        raised_at = BaseException.__dict__["__traceback__"].__get__(error)
        places = [(frame.f_code.co_filename, line) for frame, line in traceback.walk_tb(raised_at)]
    except BaseException:
        return ""
    users = [(file, line) for file, line in places if not file.startswith(PACKAGE_FOLDER)]
    return sendable(f"line {users[-1][1]} of {users[-1][0]}") if users else ""


def kind_of(error: BaseException) -> str:
    """Return the types of an error and its causes, for logs: the messages may contain user data."""
    causes = [error]
    while (cause := BaseException.__dict__["__cause__"].__get__(causes[-1])) is not None and len(causes) < 5:
        causes.append(cause)
    return " from ".join(type(cause).__name__ for cause in causes)


def parts_of(error: BaseException) -> tuple[str, bytes, str]:
    """Return an error as it is sent: its message, its pickle and its traceback. Never raises."""
    return describe(error), pickled(error), trace_of(error)


def shared_value_gone() -> KeyMissingError:
    """Return the error for a shared value that the store does not have."""
    return KeyMissingError(
        "a value from client.share is gone, because its clients were closed or the group was "
        "restarted: share it again, or store it with client.put"
    )
