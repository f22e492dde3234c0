"""The wrapper for a function that has `batch_size` or `setup`.

Only the program and the executors know about batches. To DAGs, signatures and schedulers that form no
batches, the wrapper is a function of one item. So a call has the same result with and without batching.
"""

from __future__ import annotations

import inspect
import threading
import time
import weakref
from collections.abc import Callable, Mapping, Sequence, Set
from functools import cached_property
from types import CoroutineType, TracebackType
from typing import Any, Final

from ray_sched.core.catalog.function_settings import (
    MAX_BATCH_SIZE,
    MAX_BATCH_WAIT_S,
    MAX_REPLICAS,
    FunctionSettings,
)
from ray_sched.errors import BadMessageError, InvalidArgumentError
from ray_sched.runtime import nesting
from ray_sched.serialization.lazy_annotations import read_signature

SETUP_BACKOFF_S: Final = 5.0
"""After an error in `setup`, calls get that error for this time. The next one runs `setup` again."""
_NAMES: Final = ("__module__", "__name__", "__qualname__", "__doc__")
_VARIADIC: Final = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)


class _SetupRun:
    """The outcome of a `setup` in this process."""

    def __init__(self, is_done: bool) -> None:
        self.is_done = is_done
        self.failure: tuple[float, BaseException, TracebackType | None] | None = None
        """When the `setup` may run again, and its latest error."""


_started: Final[weakref.WeakKeyDictionary[_SetupRun, threading.RLock]] = weakref.WeakKeyDictionary()
"""The lock of each `setup` that has started.

The locks are not attributes, because `functools.wraps` copies those to functions that are pickled.
"""


def forget_setups() -> None:
    """Let each `setup` run again, as in a new process. The executors of a local group share this one."""
    while _started:
        run, _ = _started.popitem()
        run.is_done = False
        run.failure = None


class Served:
    """A function with its `setup` and batch settings. Stored pickles refer to this class by its name."""

    def __init__(
        self, function: Callable[..., Any], setup: Callable[[], object] | None, settings: FunctionSettings
    ) -> None:
        self.__wrapped__ = function
        self.setup = setup
        self.settings = settings
        self._run = _SetupRun(is_done=setup is None)
        named = function if hasattr(function, "__qualname__") else type(function)
        vars(self).update({name: getattr(named, name, None) for name in _NAMES})

    def __reduce__(self) -> tuple[Any, ...]:
        return _served, (self.__wrapped__, self.setup, self.settings[:3])

    def __call__(self, /, *args: Any, **keywords: Any) -> Any:
        self.set_up()
        if not self.settings.batch_size:
            return self.__wrapped__(*args, **keywords)
        [result] = self.call_batch([self.row_of(args, keywords)])
        if isinstance(result, BaseException):
            raise result
        return result

    @property
    def is_set_up(self) -> bool:
        return self._run.is_done

    def set_up(self) -> None:
        """Run `setup`, unless it has succeeded in this process. Raises what it raises."""
        run = self._run
        if run.is_done or self.setup is None:
            return
        with _started.setdefault(run, threading.RLock()), nesting.setting_up():
            if self.is_set_up:  # by another thread
                return
            if run.failure is not None and time.monotonic() < run.failure[0]:
                raise run.failure[1].with_traceback(run.failure[2])
            try:
                if type(result := self.setup()) is CoroutineType:
                    nesting.library().await_setup(result)
            except BaseException as error:
                run.failure = time.monotonic() + SETUP_BACKOFF_S, error, error.__traceback__
                raise
            run.is_done, run.failure = True, None

    def share_setup(self, other: Served | None) -> bool:
        """If another function has the same `setup`, let it run only once for both, and return True."""
        if other is None or other.setup is not self.setup:
            return False
        self._run = other._run
        return True

    @cached_property
    def _signature(self) -> inspect.Signature:
        return read_signature(self.__wrapped__)

    @cached_property
    def _keywords(self) -> list[str]:
        """The names of the last parameters, which cannot be given by position."""
        return [name for name, each in self._signature.parameters.items() if each.kind == each.KEYWORD_ONLY]

    def row_of(self, args: Sequence[Any], keywords: Mapping[str, Any]) -> Sequence[Any]:
        """Return the value of each parameter in one call. Raises TypeError for wrong arguments."""
        if len(args) == len(self._signature.parameters) and not keywords and not self._keywords:
            return args
        bound = self._signature.bind(*args, **keywords)
        bound.apply_defaults()
        return [*bound.arguments.values()]

    def call_batch(self, rows: Sequence[Sequence[Any]]) -> list[Any]:
        """Return a result or an exception for each row. Raises what fails the whole batch."""
        self.set_up()
        columns = [list(column) for column in zip(*rows, strict=True)]
        count = len(columns) - len(self._keywords)
        named = dict(zip(self._keywords, columns[count:], strict=True))
        return results_of_batch(_completed(self.__wrapped__(*columns[:count], **named)), len(rows))


def _served(function: Callable[..., Any], setup: Any, settings: tuple[int, float, int]) -> Served:
    return Served(function, setup, FunctionSettings(*settings))


def _completed(result: Any) -> Any:
    return nesting.library().completed(result) if type(result) is CoroutineType else result


def results_of_batch(results: Any, calls: int) -> list[Any]:
    """Return what a batch function has returned as a list. Raises BadMessageError."""
    if isinstance(results, (str, bytes, Mapping, Set)) or not hasattr(results, "__len__"):
        raise BadMessageError(
            f"a batch of {calls} requests returned a {type(results).__name__}: return a list of results"
        )
    if hasattr(results, "columns"):  # its length is that of its rows, but its items are not these
        raise BadMessageError(f"a batch of {calls} requests returned a table: return a list of its rows")
    if len(given := list(results)) != calls:
        raise BadMessageError(f"a batch of {calls} requests returned {len(given)} results")
    return given


def with_settings(
    function: Any,
    batch_size: int | None = None,
    batch_wait_s: float | None = None,
    setup: Callable[[], object] | None = None,
    replicas: int | None = None,
) -> Any:
    """Return a function with these settings of `Client.function`, or as it is without any.

    Raises InvalidArgumentError.
    """
    if batch_size is None and batch_wait_s is None and setup is None and replicas is None:
        return function
    if not callable(function):
        raise InvalidArgumentError(
            "batch_size, batch_wait_s, setup and replicas require the Python function, not its registered "
            "name"
        )
    if isinstance(function, Served):  # these settings take the place of its others
        function = function.__wrapped__
    if batch_size is not None:
        _check_number("batch_size", batch_size, int, 1, MAX_BATCH_SIZE)
        _check_takes_batches(function)
    if batch_wait_s is not None:
        _check_number("batch_wait_s", batch_wait_s, (int, float), 0, MAX_BATCH_WAIT_S)
        if batch_size is None:
            raise InvalidArgumentError("batch_wait_s requires batch_size")
    if setup is not None:
        _check_setup(setup)
    if replicas is not None:
        _check_number("replicas", replicas, int, 1, MAX_REPLICAS)
        if setup is None:
            raise InvalidArgumentError(
                "replicas requires setup: it is the number of executors that run setup"
            )
    replicas = 0 if setup is None else replicas or 1
    return Served(function, setup, FunctionSettings(batch_size or 0, float(batch_wait_s or 0), replicas))


def _check_number(name: str, value: Any, kind: Any, least: int, most: int) -> None:
    if isinstance(value, bool) or not isinstance(value, kind) or not least <= value <= most:
        number = "an integer" if kind is int else "a number of seconds"
        raise InvalidArgumentError(f"{name} must be {number} between {least} and {most}, got {value!r}")


def is_generator_function(function: Any) -> bool:
    """Return whether a sync or async function is written with `yield`."""
    return inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)


def _check_takes_batches(function: Callable[..., Any]) -> None:
    if is_generator_function(function):
        raise InvalidArgumentError(
            "a generator cannot have batch_size: return a list with a result for each item"
        )
    try:
        parameters = read_signature(function).parameters.values()
    except ValueError:  # some built-in functions have no signature
        parameters = {}.values()
    if not parameters or any(each.kind in _VARIADIC for each in parameters):
        raise InvalidArgumentError(
            "a function with batch_size receives a list for each parameter: it must have at least one "
            "parameter, and neither *args nor **kwargs"
        )


def _check_setup(setup: Any) -> None:
    if is_generator_function(setup):
        raise InvalidArgumentError(
            "setup must not be a generator, because its code would not run: pass a function without yield"
        )
    check_takes_no_arguments("setup", setup, example="load_model")


def check_takes_no_arguments(name: str, function: Any, example: str) -> None:
    """Raise InvalidArgumentError unless the value of a setting can be called without arguments."""
    advice = f"pass the function without calling it, as in {name}={example}"
    if not callable(function):
        raise InvalidArgumentError(f"{name} must be callable, got {type(function).__name__}: {advice}")
    try:
        read_signature(function).bind()
    except ValueError:  # some built-in functions have no signature
        return
    except TypeError as error:
        raise InvalidArgumentError(
            f"{name} must be callable without arguments ({error}): {advice}, or use functools.partial"
        ) from None
