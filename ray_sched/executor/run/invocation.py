"""How functions are called, and what becomes of their results.

In Cloudburst, a function that returns a tuple gives the next function several arguments.
Functions without a library argument (`is_plain`) get and return tuples as they are.
"""

from __future__ import annotations

import os
import sys
import traceback
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Any, Final, NamedTuple, TypeVar

from ray_sched.errors import BadMessageError
from ray_sched.runtime.served import Served, results_of_batch
from ray_sched.serialization.lazy_annotations import read_signature
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.sizes import MAX_VALUE_BYTES

T = TypeVar("T")
UNFINISHED: Final = frozenset((GeneratorType, CoroutineType, AsyncGeneratorType))
"""What generators and async functions return."""
MAX_RESULT_BYTES: Final = MAX_VALUE_BYTES - 2**22
"""The Ingress and clients close the connection if a message is larger."""

_is_child = False


class StoppedError(Exception):
    """The call was cancelled, or has reached its time limit."""

    def __init__(self, reason: str, cause: cb.RemoteError.Cause = cb.RemoteError.CANCELLED) -> None:
        super().__init__(reason)
        self.cause = cause


class NotRegisteredError(Exception):
    """The function does not exist, or cannot be read now. The cause says which."""


class Failed:
    """Stands for arguments or a result that could not be made."""

    def __init__(self, error: BaseException) -> None:
        self.error = error
        self.traceback = error.__traceback__
        """The original traceback. The calls of a batch may share an error, and raising it adds frames."""

    def release(self) -> None:
        """Drop the error after the run's end.

        Its frames refer to those of their callers, which have this object. Until the next cyclic collection,
        that would keep all local variables of the function.
        """
        del self.error, self.traceback


Arguments = tuple[list[Any], Sequence[str]]
"""The arguments of a function, and the names of the last ones."""
Prepared = Arguments | Failed


class WholeTuple(NamedTuple):
    """A tuple that the next function gets as one argument, because its function `is_plain`."""

    result: tuple[Any, ...]


class BadArgumentsError(BadMessageError):
    """The function does not take these arguments."""


def is_plain(function: Callable[..., Any]) -> bool:
    """Return whether the function gets and returns tuples as they are."""
    return getattr(function, "is_plain", False) is True


def served_of(function: Callable[..., Any] | None) -> Served | None:
    """Return the function with batches or `setup` that a loaded function stands for."""
    served = getattr(function, "function", None)
    return served if isinstance(served, Served) else None


def call(
    function: Callable[..., Any],
    library: object,
    arguments: list[Any],
    keywords: Sequence[str] = (),
    is_checked: bool = False,
) -> Any:
    """Return the function's result, or a `Failed`.

    `keywords` are the names of the last arguments. With `is_checked`, wrong arguments are a
    BadArgumentsError.
    """
    try:
        if not keywords:
            result = function(library, *arguments)
        else:
            positional, named = _split(arguments, keywords)
            result = function(library, *positional, **named)
    except BaseException as error:
        end_if_child(error)
        may_be_arguments = is_checked and isinstance(error, TypeError)
        return Failed((may_be_arguments and _bad_arguments(function, library, arguments, keywords)) or error)
    end_if_child()
    return WholeTuple(result) if type(result) is tuple and is_plain(function) else result


def call_batch(
    function: Callable[..., Any], library: object, calls: Sequence[Prepared], are_checked: Sequence[bool]
) -> list[Any]:
    """Call a function with a list for each parameter. Return a result or a `Failed` for each call.

    `are_checked` has the `is_checked` of `call` for each.
    """
    served = served_of(function)
    served = served if served is not None and served.settings.batch_size else None
    results: list[Any] = [*calls]
    batches = defaultdict[int, dict[int, Sequence[Any]]](dict)
    """Calls of `DagFunction(batching=True)` may differ in their number of arguments."""
    for position, each in enumerate(calls):
        if isinstance(each, Failed):
            continue
        try:
            row = each[0] if served is None else served.row_of(*_split(*each))
            batches[len(row)][position] = row
        except TypeError as error:
            results[position] = Failed(BadArgumentsError(str(error)) if are_checked[position] else error)
    call_with = served.call_batch if served else partial(_of_dag, function, library)
    for rows in batches.values():
        try:
            given = [
                Failed(each) if isinstance(each, BaseException) else each
                for each in call_with([*rows.values()])
            ]
        except BaseException as error:
            end_if_child(error)
            given = [Failed(error) for _ in rows]
        end_if_child()
        for position, result in zip(rows, given, strict=True):
            results[position] = WholeTuple(result) if served and type(result) is tuple else result
    return results


def mark_as_child() -> None:
    """Note that this process is a fork of an executor."""
    global _is_child
    _is_child = True


def end_if_child(error: BaseException | None = None) -> None:
    """In a fork of an executor, exit as a program does that ends with this error. Otherwise do nothing.

    A child of `os.fork` may return from the function, or raise an error. It would then go on as a second
    executor, and repeat the calls that wait.
    """
    if not _is_child:
        return
    status = 0 if error is None else 1
    try:
        if isinstance(error, SystemExit) and isinstance(error.code, int | None):
            status = error.code or 0
        elif error is not None:
            traceback.print_exception(error)
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        os._exit(status & 0xFF)


def _of_dag(function: Callable[..., Any], library: object, rows: Sequence[Sequence[Any]]) -> list[Any]:
    """Call the batching function of a DAG. As in Cloudburst, a result that is no list counts as one."""
    results = function(library, *[list(column) for column in zip(*rows, strict=True)])
    return results_of_batch(results if isinstance(results, list) else [results], len(rows))


def _bad_arguments(
    function: Callable[..., Any], library: object, arguments: list[Any], keywords: Sequence[str]
) -> BadArgumentsError | None:
    plain = getattr(function, "function", None) if is_plain(function) else None
    try:
        signature = read_signature(plain or function)
    except ValueError:  # some built-in functions have none
        return None
    positional, named = _split(arguments, keywords)
    try:
        signature.bind(*(() if plain else (library,)), *positional, **named)
    except TypeError as error:
        return BadArgumentsError(str(error))
    return None


def _split(arguments: list[Any], keywords: Sequence[str]) -> tuple[list[Any], dict[str, Any]]:
    count = len(arguments) - len(keywords)
    return arguments[:count], dict(zip(keywords, arguments[count:], strict=True))


def spread(arguments: list[Any], values: Sequence[cb.Value]) -> list[Any]:
    """Return the arguments with each tuple replaced by its items, as functions with a library get them."""
    return [
        item
        for argument, value in zip(arguments, values, strict=True)
        for item in (argument if type(argument) is tuple and not value.whole else (argument,))
    ]


def unwrapped(result: Any) -> Any:
    """Return the result as the function returned it."""
    return result.result if isinstance(result, WholeTuple) else result


def arguments_for_next(result: Any, spreads: bool = False) -> tuple[Any, ...]:
    """Return the arguments that the next function gets. With `spreads`, `spread` is applied to them."""
    if type(result) is not tuple:
        return (unwrapped(result),)
    return _flat(result) if spreads else result


def _flat(arguments: tuple[Any, ...]) -> tuple[Any, ...]:
    return tuple(item for each in arguments for item in (each if type(each) is tuple else (each,)))


def pickled(convert: Callable[[Any], T], result: Any) -> T:
    try:
        return convert(result)
    except Exception as error:
        raise BadMessageError(f"the result cannot be pickled: {type(error).__name__}: {error}") from error


def within_limit(value: bytes, more: int = 0) -> bytes:
    """Return a serialized result or item. Raises BadMessageError if it is too large with `more` bytes."""
    if len(value) + more > MAX_RESULT_BYTES:
        raise BadMessageError(
            f"a result of {len(value) + more} bytes: the limit is {MAX_RESULT_BYTES}; return it in parts"
        )
    return value
