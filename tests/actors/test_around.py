"""The setting `around`, from the client to the executor. The whole group is in this process."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import itertools
import sqlite3
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import ray_sched
from ray_sched.client.functions import plain as as_call
from ray_sched.runtime import nesting
from ray_sched.runtime.around import with_around
from ray_sched.signatures.signature import signature_of
from tests.waiting import WAIT_S, eventually

pytestmark = pytest.mark.filterwarnings("ignore:.*kvs-path")


def note(log: Path, word: str) -> None:
    with log.open("a") as file:
        file.write(f"{word} ")


@contextlib.contextmanager
def noting(log: Path) -> Iterator[None]:
    variable = contextvars.ContextVar[int]("a token is only valid in its own context")
    token = variable.set(1)
    note(log, "enter")
    try:
        yield
    except BaseException as error:
        note(log, type(error).__name__)
        raise
    finally:
        variable.reset(token)
        note(log, "exit")


@contextlib.asynccontextmanager
async def noting_async(log: Path) -> AsyncIterator[None]:
    await asyncio.sleep(0)
    with noting(log):
        yield


def plain(log: Path, divisor: int) -> list[float]:
    note(log, "run")
    return [1 / divisor]


async def coroutine(log: Path, divisor: int) -> list[float]:
    await asyncio.sleep(0)
    return plain(log, divisor)


def generator(log: Path, divisor: int) -> Iterator[float]:
    yield from plain(log, divisor)


async def async_generator(log: Path, divisor: int) -> AsyncIterator[float]:
    yield (await coroutine(log, divisor))[0]


def batch(logs: list[Path], divisors: list[int]) -> list[list[float]]:
    return [*map(plain, logs, divisors)]


async def async_batch(logs: list[Path], divisors: list[int]) -> list[list[float]]:
    return batch(logs, divisors)


def decorated(function: Callable[..., Any]) -> Callable[..., Any]:
    return lambda log, divisor: function(log, divisor=divisor)


SORTS: dict[str, tuple[Any, Any]] = {
    **{each.__name__: (each, noting) for each in (plain, coroutine, generator, async_generator, batch)},
    **{f"{each.__name__}, async": (each, noting_async) for each in (coroutine, async_generator, async_batch)},
    **{f"decorated {each.__name__}": (decorated(each), noting) for each in (coroutine, generator)},
}


@pytest.mark.parametrize("is_step", [False, True])
@pytest.mark.parametrize("sort", SORTS)
@pytest.mark.slow
def test_each_attempt_runs_within_a_context(client: Any, tmp_path: Path, sort: str, is_step: bool) -> None:
    log, (function, around) = tmp_path / "log", SORTS[sort]
    step = client.function(function, around=partial(around, log), batch_size=2 if "batch" in sort else None)

    def graph(log: Path, divisor: int) -> Any:
        return step(log, divisor)

    remote = client.dag(graph, name="graph") if is_step else step
    assert remote(log, 2).result(WAIT_S) == [0.5]
    assert log.read_text() == "enter run exit "
    log.unlink()
    with pytest.raises(ZeroDivisionError):
        remote.options(retries=1)(log, 0).result(WAIT_S)
    assert log.read_text() == "enter run ZeroDivisionError exit " * 2


def test_the_context_of_a_stream_ends_when_nobody_reads(client: Any, tmp_path: Path) -> None:
    def endless() -> Iterator[int]:
        yield from itertools.count()

    log = tmp_path / "log"
    with client.function(endless, around=partial(noting, log)).stream() as items:
        assert (next(items), log.read_text()) == (0, "enter ")
    eventually(lambda: log.read_text() == "enter GeneratorExit exit ", "the context has ended")


connections: list[sqlite3.Connection] = []


def query(breaks: bool) -> int:
    if not connections:
        connections.append(sqlite3.connect(":memory:", check_same_thread=False))
    if breaks:
        connections[0].close()
    return int(connections[0].execute("SELECT 1").fetchone()[0])


@contextlib.contextmanager
def renewing() -> Iterator[None]:
    try:
        yield
    finally:
        connections.pop().close()


@pytest.mark.parametrize(("around", "state"), [(renewing, "done"), (None, "failed")])
def test_later_jobs_work_after_the_database_connection_has_broken(
    client: Any, around: Any, state: str
) -> None:
    remote = client.function(query, around=around)
    with pytest.raises(sqlite3.ProgrammingError):
        remote.enqueue(True).result(WAIT_S)
    later = remote.options(retries=1).enqueue(False)
    later.exception(WAIT_S)
    assert [job.state for job in client.jobs() if job.id == later.id] == [state]


def test_a_function_and_its_context_share_what_they_carry(client: Any) -> None:
    opened: list[str] = []

    @contextlib.contextmanager
    def opening() -> Iterator[None]:
        opened.append("connection")
        yield

    remote = client.function(lambda: opened, around=opening)
    assert [remote().result(WAIT_S) for _ in range(2)] == [["connection"]] * 2


def test_callers_by_name_and_direct_calls_get_the_context(
    client: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(nesting, "home", None)  # the executor in this process has set it
    log = tmp_path / "log"
    declared = ray_sched.function(plain, name="surrounded", around=partial(noting, log))
    assert declared.function(log, 1) == [1]
    declared.of_client(client)
    assert client.function("surrounded")(log, divisor=1).result(WAIT_S) == [1]
    assert log.read_text() == "enter run exit " * 2


def test_the_signature_is_that_of_the_function() -> None:
    surrounded = with_around(query, contextlib.nullcontext)
    assert signature_of(as_call(surrounded)) == signature_of(as_call(query))


def test_the_traceback_begins_in_the_function(client: Any, tmp_path: Path) -> None:
    error = client.function(plain, around=contextlib.nullcontext)(tmp_path / "log", 0).exception(WAIT_S)
    assert "in plain" in str(error.__cause__) and "ray_sched_" not in str(error.__cause__)


@pytest.mark.parametrize(
    ("around", "advice"),
    [
        (contextlib.nullcontext(), "without calling it"),
        (renewing(), "without calling it"),
        (renewing.__wrapped__, "decorate it with contextmanager"),  # type: ignore[attr-defined]
        (coroutine, "pass a function that returns a context manager"),
    ],
)
def test_what_makes_no_context_is_refused(around: Any, advice: str) -> None:
    with pytest.raises(ray_sched.BadMessageError, match=advice):
        ray_sched.function(plain, around=around)


def test_a_context_that_does_not_fit_fails_the_attempt(tmp_path: Path) -> None:
    with pytest.raises(TypeError, match="around must return a context manager, got list"):
        with_around(abs, list)(1)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="the function is not async"):
        with_around(abs, partial(noting_async, tmp_path))(1)
