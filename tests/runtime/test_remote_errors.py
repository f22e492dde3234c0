"""The function's own error arrives at the caller, whatever its class looks like."""

from __future__ import annotations

import asyncio
import concurrent.futures
import copy
import threading
from typing import Any

import pytest

from ray_sched.errors import ExecutionError, TimedOutError, TimeLimitError
from ray_sched.runtime.remote_errors import error_of, parts_of
from ray_sched.wire import cloudburst_pb2 as cb


class OtherArgumentsError(Exception):
    def __init__(self, code: int, text: str) -> None:
        super().__init__(f"{text} ({code})")
        self.code = code


class PrefixError(Exception):
    def __init__(self, what: str) -> None:
        super().__init__(f"no {what}")


class LockedError(Exception):
    def __init__(self) -> None:
        super().__init__("locked")
        self.lock = threading.Lock()


def received(error: BaseException) -> BaseException:
    message, pickled, traceback = parts_of(error)
    value = cb.Value(error=cb.RemoteError(pickled=pickled, traceback=traceback, function="f"))
    return error_of(value, ExecutionError(message), "function 'f'", "")


@pytest.mark.parametrize(
    ("error", "attributes"),
    [
        (KeyError("name"), {}),
        (OtherArgumentsError(3, "text"), {"code": 3}),
        (PrefixError("tea"), {}),
        (LockedError(), {}),
        (ValueError(threading.Lock()), {}),
        (FileNotFoundError(2, "No such file", "tea.txt"), {"errno": 2, "filename": "tea.txt"}),
        (ModuleNotFoundError("No module", name="tea"), {"name": "tea"}),
        (UnicodeDecodeError("utf-8", b"x", 0, 1, "odd"), {"start": 0}),
    ],
)
def test_an_error_keeps_its_type_text_and_attributes(error: Exception, attributes: dict[str, Any]) -> None:
    got = received(error)
    for each in (got, received(got), copy.copy(got)):  # a function may raise the error of its own call
        assert isinstance(each, type(error))
        assert isinstance(each, ExecutionError)
        assert str(each) == str(error)
        assert {name: getattr(each, name) for name in attributes} == attributes


@pytest.mark.parametrize("error", [SystemExit(1), KeyboardInterrupt(), StopIteration(1)])
def test_no_error_ends_the_callers_program_or_loop(error: BaseException) -> None:
    assert type(received(error)) is ExecutionError


@pytest.mark.parametrize("error", [TimedOutError, TimeLimitError])
def test_time_outs_are_caught_by_each_class_of_that_name(error: type[Exception]) -> None:
    """Python 3.10 has three."""
    for kind in (TimeoutError, concurrent.futures.TimeoutError, asyncio.TimeoutError):
        assert issubclass(error, kind)
