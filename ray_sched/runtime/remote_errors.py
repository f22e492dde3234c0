"""The errors of functions: an executor sends them in parts, and the client raises them again."""

from __future__ import annotations

import linecache
import os
import re
import sys
import traceback
from types import CodeType
from typing import Any, Final

import ray_sched
from ray_sched import pickling
from ray_sched.core.catalog.registry import GENERATED_MARK
from ray_sched.errors import (
    CallCancelledError,
    ExecutionError,
    ExecutorDiedError,
    KeyMissingError,
    OutOfMemoryError,
    RefusedError,
    TimeLimitError,
    failed,
)
from ray_sched.moved import pickled_by_former_name
from ray_sched.serialization.own_modules import is_own
from ray_sched.serialization.values import MAX_ERROR_BYTES, PROTOCOL, loads_pickle
from ray_sched.wire import cloudburst_pb2 as cb

_OURS: Final = os.path.dirname(ray_sched.__file__) + os.sep
MAX_TRACEBACK: Final = 20_000
"""Characters. Of a longer traceback, the end is sent."""


@pickled_by_former_name
class RemoteTraceback(Exception):
    """The cause of a function's error: its traceback on the executor."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.text = text

    def __str__(self) -> str:
        return self.text


def error_of(value: cb.Value, refused: RefusedError, what: str, why: str) -> BaseException:
    """Return the exception for an error value.

    `refused` is the error in its body, which is all that original programs send. `what` names the call, and
    `why` is the command that shows what happened to it.
    """
    remote = value.error
    if remote.cause == cb.RemoteError.TIME_LIMIT:
        return TimeLimitError(f"{what} {refused}")
    if remote.cause == cb.RemoteError.CANCELLED:
        return CallCancelledError(f"{what} {refused}")
    if remote.cause != cb.RemoteError.RAISED:
        kind = OutOfMemoryError if remote.cause == cb.RemoteError.OUT_OF_MEMORY else ExecutorDiedError
        return kind(str(failed(what, refused, why)))
    error = _raised(remote.pickled) if remote.pickled else None
    if error is None:
        error = failed(what, refused, why)
    if remote.traceback:
        where = f"function {title(remote.function)!r}"
        where += f" of {what}" if what.startswith("DAG") else ""
        lines = _with_source(remote.traceback)
        error.__cause__ = RemoteTraceback(f'\n"""\nIn {where}:\n{lines}"""\nMore: {why}')
    return error


def title(name: str) -> str:
    """Return the name of a function or DAG without the hash of its content."""
    return str(name).partition(GENERATED_MARK)[0]


def _with_source(trace: str) -> str:
    """Add the files and source lines of this program's functions, which were sent without them."""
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


def _raised(pickled: bytes) -> BaseException | None:
    """Return the function's error, made an ExecutionError as well; None if that is not possible here."""
    try:
        made = loads_pickle(pickled)
        if isinstance(made, ExecutionError):
            return made
        kind, args, state = made
        # Others would end the caller's program or iteration.
        if not issubclass(kind, Exception) or issubclass(kind, (StopIteration, StopAsyncIteration)):
            return None
        return _with_type(kind, args, state)
    except Exception:
        return None


@pickled_by_former_name
def _with_type(kind: type[Exception], args: tuple[Any, ...], state: dict[str, Any]) -> Exception:
    both = _both(kind)
    try:
        error = both(*args)
    except Exception:  # the constructor takes other arguments than `Exception` got from it
        error = both.__new__(both, *args)
    if kind.__reduce__ is BaseException.__reduce__:
        error.args = args
    error.__setstate__(state)
    return error


def _both(kind: type[Exception]) -> type[Exception]:
    """Return a subclass of both the error's type and ExecutionError."""

    def reduce(error: Exception) -> tuple[Any, ...]:
        return _with_type, _reduced(error, kind)

    members = {"__module__": kind.__module__, "__qualname__": kind.__qualname__, "__reduce__": reduce}
    return type(kind.__name__, (ExecutionError, kind), members)


def _reduced(error: BaseException, kind: type[BaseException]) -> tuple[Any, tuple[Any, ...], dict[str, Any]]:
    """Return the type, arguments and attributes of which `_with_type` makes an equal error."""
    reduced: Any = kind.__reduce__(error)
    made, args, *state = reduced
    if made not in (kind, type(error)):
        return kind, error.args, vars(error)
    return kind, args, (state[0] if state else None) or {}


# --- for executors ---


def describe(error: BaseException) -> str:
    """Return an error's message, or its type if there is none."""
    try:
        return str(error) or type(error).__name__
    except BaseException:
        return type(error).__name__


def pickled(error: BaseException) -> bytes:
    """Return the pickled error for `_raised`; empty if that is not possible.

    What cannot be pickled or is very large is left out: first the attributes, then the arguments.
    """
    if isinstance(error, ExecutionError):  # of a call that the function made
        return _dumps(error)
    try:
        kind, args, state = _reduced(error, type(error))
    except BaseException:
        return b""
    return _dumps((kind, args, state)) or _dumps((kind, args, {})) or _dumps((kind, (describe(error),), {}))


def _dumps(obj: object) -> bytes:
    try:
        body = pickling.dumps(obj, PROTOCOL)
    except BaseException:
        return b""
    return body if len(body) <= MAX_ERROR_BYTES // 2 else b""


def _is_ours(code: CodeType) -> bool:
    """Return whether code belongs to this package, or to a function made by `client.functions.by_value`."""
    return code.co_filename.startswith(_OURS) or code.co_name.startswith("ray_sched_")


def trace_of(error: BaseException) -> str:
    """Return the traceback as text, from the user's first line on."""
    try:
        frames = BaseException.__dict__["__traceback__"].__get__(error)
        while frames is not None and _is_ours(frames.tb_frame.f_code):
            frames = frames.tb_next
        return "".join(traceback.format_exception(type(error), error, frames))[-MAX_TRACEBACK:]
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
    users = [(file, line) for file, line in places if not file.startswith(_OURS)]
    return f"line {users[-1][1]} of {users[-1][0]}" if users else ""


def kind_of(error: BaseException) -> str:
    """Return the types of an error and its causes, for logs: the messages may contain user data."""
    causes = [error]
    while (cause := causes[-1].__cause__) is not None and len(causes) < 5:
        causes.append(cause)
    return " from ".join(type(cause).__name__ for cause in causes)


def parts_of(error: BaseException) -> tuple[str, bytes, str]:
    """Return an error as it is sent: its message, its pickle and its traceback."""
    return describe(error), pickled(error), trace_of(error)


def shared_value_gone() -> KeyMissingError:
    """Return the error for a shared value that the store does not have."""
    return KeyMissingError(
        "a value from client.share is gone, because its program has ended or the group was started anew: "
        "share it again, or keep it with client.put"
    )
