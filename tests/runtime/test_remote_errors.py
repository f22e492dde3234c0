"""The function's own error arrives at the caller, whatever its class looks like."""

from __future__ import annotations

import copy
import copyreg
import dataclasses
import json
import os
import subprocess
import threading
from typing import Any

import pydantic
import pytest

from ray_sched.errors import ExecutionError, TimedOutError, TimeLimitError
from ray_sched.runtime.remote_errors import error_of, kind_of, parts_of, place_of
from ray_sched.serialization.values import error_in, failure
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


class PartlyLockedError(Exception):
    def __init__(self, *, code: int) -> None:
        super().__init__("locked")
        self.code, self.lock = code, threading.Lock()


class SlotError(Exception):
    __slots__ = ("code",)

    def __init__(self, *, code: int) -> None:
        self.code = code


class DownloadError(OSError):
    def __init__(self, *, url: str) -> None:
        super().__init__(2, "not found", url)


@dataclasses.dataclass(frozen=True)
class FrozenError(Exception):
    code: int


class FactoryError(Exception):
    def __init__(self, *, lock: Any, code: int) -> None:
        self.lock, self.code = lock, code

    def __reduce__(self) -> tuple[Any, ...]:
        return factory_error, (self.code,)


def factory_error(code: int) -> FactoryError:
    return FactoryError(lock="a new one", code=code)


class FinalError(Exception):
    def __init_subclass__(cls) -> None:
        raise TypeError("no subclasses")


class BrokenError(Exception):
    def __str__(self) -> str:
        raise SystemExit

    def __getattribute__(self, name: str) -> Any:
        raise SystemExit


class Order(pydantic.BaseModel):
    count: int


def validation_error() -> pydantic.ValidationError:
    with pytest.raises(pydantic.ValidationError) as raised:
        Order.model_validate({"count": "many"})
    return raised.value


def received(error: BaseException) -> Any:
    message, pickled, traceback = parts_of(error)
    value = cb.Value.FromString(failure(message, pickled=pickled, traceback=traceback, function="f"))
    refusal = error_in(value)
    assert refusal is not None
    return error_of(value, refusal, "function 'f'", "")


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
        (ValueError(os.fsdecode(b"file\xff")), {}),
        (ValueError("long" * 500_000), {}),
        (PartlyLockedError(code=3), {"code": 3}),
        (SlotError(code=3), {"code": 3}),
        (FrozenError(code=3), {"code": 3}),
        (FactoryError(lock=threading.Lock(), code=3), {"code": 3}),
        (DownloadError(url="tea"), {"errno": 2, "filename": "tea", "args": (2, "not found")}),
        (OSError(18, "Invalid link", "a", None, "b"), {"filename2": "b", "args": (18, "Invalid link")}),
        (NameError("no tea", name="tea"), {"name": "tea"}),
        (AttributeError("no tea", name="tea", obj=threading.Lock()), {"name": "tea"}),
        (SyntaxError("odd", ("tea.py", 3, 1, "x y")), {"lineno": 3}),
        (json.JSONDecodeError("odd", "{", 1), {"pos": 1}),
        (subprocess.CalledProcessError(1, "ls", stderr="odd"), {"returncode": 1, "stderr": "odd"}),
        (validation_error(), {"title": "Order", "args": ()}),
    ],
    ids=lambda value: type(value).__name__,
)
def test_an_error_keeps_its_type_text_and_attributes(error: Exception, attributes: dict[str, Any]) -> None:
    got = received(error)
    for each in (got, received(got), copy.copy(got)):  # a function may raise the error of its own call
        assert isinstance(each, type(error))
        assert isinstance(each, ExecutionError)
        assert str(each) == str(error)
        assert {name: getattr(each, name) for name in attributes} == attributes


def test_pydantics_error_has_its_details() -> None:
    error = validation_error()
    assert received(error).errors() == received(received(error)).errors() == error.errors()


def test_the_factory_of_a_class_makes_its_error() -> None:
    assert received(FactoryError(lock=threading.Lock(), code=3)).lock == "a new one"


def test_an_error_whose_class_allows_no_subclass_arrives_as_it_is() -> None:
    got = received(FinalError("tea"))
    assert (type(got), got.args) == (FinalError, ("tea",))


@pytest.mark.parametrize("with_tblib", [False, True])
def test_errors_inside_an_error_keep_their_classes(with_tblib, monkeypatch) -> None:
    if with_tblib:
        reduce = pytest.importorskip("tblib.pickling_support").pickle_exception
        monkeypatch.setitem(copyreg.dispatch_table, ValueError, reduce)
    error = ValueError(OtherArgumentsError(3, "text"))
    vars(error).update(attempts=[SlotError(code=4)])
    got = received(error)
    assert (type(got.args[0]), got.args[0].code, got.attempts[0].code) == (OtherArgumentsError, 3, 4)


def test_an_error_may_contain_itself() -> None:
    error = KeyError("tea")
    vars(error)["first"] = error
    assert received(error).first.args == ("tea",)


def test_a_group_keeps_its_members_and_notes() -> None:
    member = json.JSONDecodeError("odd", "{", 1)
    member.add_note("inner")
    inner = ExceptionGroup("inner", [member, PartlyLockedError(code=3)])
    group = ExceptionGroup("outer", [inner, validation_error()])
    group.add_note("outer")
    got = received(group)
    assert isinstance(got, ExecutionError) and vars(got)["__notes__"] == ["outer"]
    got = received(got)
    assert got.split(pydantic.ValidationError)[0].exceptions[0].error_count() == 1
    first, second = got.exceptions[0].exceptions
    assert (type(first), first.__notes__, second.code) == (json.JSONDecodeError, ["inner"], 3)


def test_the_traceback_has_the_frames_and_the_causes_whatever_the_text() -> None:
    code = compile("raise ValueError('long' * 50_000) from KeyError('tea')", os.fsdecode(b"file\xff"), "exec")
    with pytest.raises(ValueError, match="long") as raised:
        exec(code)
    trace = str(received(raised.value).__cause__)
    assert "KeyError: 'tea'" in trace and 'File "file\\udcff", line 1' in trace
    assert place_of(raised.value) == "line 1 of file\\udcff"


def test_an_error_that_raises_when_it_is_read_is_sent() -> None:
    assert "BrokenError" in str(received(BrokenError()))
    assert kind_of(BrokenError()) == "BrokenError"


@pytest.mark.parametrize("error", [SystemExit(1), KeyboardInterrupt(), StopIteration(1)])
def test_no_error_ends_the_callers_program_or_loop(error: BaseException) -> None:
    assert type(received(error)) is ExecutionError


@pytest.mark.parametrize("error", [TimedOutError, TimeLimitError])
def test_our_time_outs_are_timeout_errors(error: type[Exception]) -> None:
    assert issubclass(error, TimeoutError)
