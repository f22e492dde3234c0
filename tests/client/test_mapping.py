"""The calls of `Client.map`, with functions that run in this process or not at all."""

from __future__ import annotations

import gc
import itertools
import threading
import weakref
from collections.abc import Iterator
from concurrent.futures import CancelledError
from typing import Any

import pytest

from ray_sched.client import mapping
from ray_sched.client.future import Future, Operations
from ray_sched.client.mapping import Mapping
from ray_sched.errors import BadMessageError, TimedOutError


@pytest.fixture(autouse=True)
def low_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {
        "MOST_AHEAD": 20,
        "LEAST_ROUND": 5,
        "LEAST_BLOCKS": 4,
        "MOST_UNREAD": 40,
        "LEAST_AHEAD": 2,
    }.items():
        monkeypatch.setattr(mapping, name, value)


class Echo:
    """A function whose result is its first argument."""

    def __init__(self, *, ends_at_once: bool = True, argument_bytes: int = 0) -> None:
        self.calls: list[tuple[Future[Any], Any]] = []
        self._ends_at_once = ends_at_once
        self._argument_bytes = argument_bytes

    def __call__(self, *args: Any) -> Future[Any]:
        future: Future[Any] = Future("echo", "", None, "", Operations(cancel=lambda future, force: True))
        future.argument_bytes = self._argument_bytes
        self.calls.append((future, args[0]))
        if self._ends_at_once:
            end(future, args[0])
        return future


def end(future: Future[Any], result: Any) -> None:
    future._outcome = result, None
    future.set_result(b"")


def test_a_failed_cancellation_does_not_hide_the_error_of_an_item() -> None:
    def cancel(future: Future[Any], force: bool) -> bool:
        raise TimedOutError("the scheduler is gone")

    echo = Echo(ends_at_once=False)
    results = Mapping(echo, [[1, 2, 3]], timeout_s=None).results()
    for future, _ in echo.calls:
        future.move("", Operations(cancel=cancel))
    echo.calls[0][0].set_exception(BadMessageError("of the item"))
    with pytest.raises(BadMessageError, match="of the item"):
        next(results)


def test_the_time_out_counts_from_the_call(monkeypatch: pytest.MonkeyPatch) -> None:
    waits_s = []

    def outcome(self: object, timeout: float) -> None:
        waits_s.append(timeout)
        raise TimedOutError("no result")

    now = itertools.count(100.0)
    monkeypatch.setattr(mapping.time, "monotonic", lambda: next(now))
    monkeypatch.setattr(Future, "outcome", outcome)
    results = Mapping(Echo(ends_at_once=False), [[1]], timeout_s=50.0).results()
    for _ in range(20):  # other work, before the program reads the results
        mapping.time.monotonic()
    with pytest.raises(TimedOutError):
        next(results)
    assert len(waits_s) == 1 and waits_s[0] < 30


@pytest.mark.parametrize("make", [int, lambda number: [number]])
@pytest.mark.parametrize("count", [0, 1, 5, 20, 21, 103])
def test_a_list_may_change_after_the_call(make: Any, count: int) -> None:
    echo, batch = Echo(), [*map(make, range(count))]
    results = Mapping(echo, [batch], is_fixed=True).results()
    batch.clear()
    assert [*results] == [*map(make, range(count))]


@pytest.mark.parametrize("count", [0, 19, 20, 55])
def test_the_error_of_an_iterator_follows_all_results(count: int) -> None:
    def items() -> Iterator[int]:
        yield from range(count)
        raise KeyError("no more")

    results = Mapping(Echo(), [items()]).results()
    assert [*itertools.islice(results, count)] == [*range(count)]
    with pytest.raises(KeyError, match="no more"):
        next(results)


def test_an_error_that_takes_no_note_is_returned_as_it_is() -> None:
    class FrozenError(Exception):
        def __setattr__(self, name: str, value: object) -> None:
            raise AttributeError(name)

    error = FrozenError()
    future: Future[Any] = Future("", "", None, "")
    future.set_exception(error)
    assert [*Mapping(lambda item: future, [[1]], errors="return").results()] == [error]


def test_an_endless_iterator_is_read_a_little_ahead_and_in_the_readers_thread() -> None:
    echo = Echo()
    results = Mapping(echo, [(threading.get_ident() for _ in itertools.count())], is_fixed=True).results()
    assert len(echo.calls) == 20
    assert {*itertools.islice(results, 100)} == {threading.get_ident()}
    assert len(echo.calls) == 119


def test_fewer_items_are_read_ahead_if_they_are_large_or_the_program_says_so() -> None:
    large, limited = Echo(argument_bytes=mapping.MOST_AHEAD_BYTES // 4), Echo()
    results = Mapping(large, [itertools.count()]).results()
    Mapping(limited, [[*range(50)]], is_fixed=True, ahead=3)
    assert (len(large.calls), len(limited.calls)) == (4, 3)
    assert [*itertools.islice(results, 10)] == [*range(10)] and len(large.calls) == 13
    with pytest.raises(BadMessageError, match="buffersize"):
        Mapping(limited, [[]], ahead=0)


def test_the_calls_for_a_range_follow_those_that_end_without_a_reader() -> None:
    echo = Echo(ends_at_once=False)
    mapped = Mapping(echo, [range(103)], is_fixed=True)
    for number, (future, result) in enumerate(echo.calls):
        assert len(echo.calls) - number <= 20
        end(future, result)
    assert mapped.is_sent and [*mapped.results()] == [*range(103)]


def test_a_slow_reader_slows_the_calls_for_a_range() -> None:
    echo = Echo(ends_at_once=False)
    results = Mapping(echo, [range(10**15)], is_fixed=True).results()
    end(*echo.calls[0])
    assert next(results) == 0
    for call in itertools.islice(echo.calls, 1, None):
        end(*call)
    assert len(echo.calls) == 45


@pytest.mark.parametrize("items", [lambda: range(100), lambda: iter(range(100))])
def test_all_calls_are_made_if_the_program_waits_for_them_instead_of_reading_results(items: Any) -> None:
    echo = Echo()
    mapped = Mapping(echo, [items()], is_fixed=True)
    results = mapped.results()
    assert next(results) == 0
    mapped.send_all()
    assert len(echo.calls) == 100 and [*results] == [*range(1, 100)]


def test_the_exit_runs_an_unread_iterator_and_warns_about_one_that_was_left() -> None:
    echo = Echo()
    Mapping(echo, [iter(range(100))]).on_exit()
    assert len(echo.calls) == 100
    mapped = Mapping(echo, [itertools.count()])
    results = mapped.results()
    next(results)
    with pytest.warns(RuntimeWarning, match="the remaining items of a map were not submitted"):
        mapped.on_exit()


def test_whoever_reads_the_results_of_cancelled_calls_gets_an_error() -> None:
    mapped = Mapping(Echo(), [itertools.count()])
    results = mapped.results()
    assert next(results) == 0
    mapped.stop()
    with pytest.raises(CancelledError):
        list(results)


def test_a_result_that_was_yielded_is_not_kept() -> None:
    def call(number: int) -> Future[Any]:
        future: Future[Any] = Future("", "", None, "")
        end(future, threading.Event())
        return future

    results = Mapping(call, [range(3)]).results()
    for _ in range(3):
        result = weakref.ref(next(results))
        gc.collect(0)
        assert result() is None


def test_the_bar_does_not_mix_with_the_output_of_the_program(capsys: pytest.CaptureFixture[str]) -> None:
    assert [*mapping.with_progress(iter("ab"), ["ab"])] == ["a", "b"]
    assert capsys.readouterr() == ("", "calls\n")


@pytest.mark.parametrize(("count", "per_s", "hints"), [(50, 0, 1), (49, 0, 0), (50, float("inf"), 0)])
def test_large_maps_of_very_short_calls_get_one_hint(
    count: int, per_s: float, hints: int, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(mapping, "HINT_ITEMS", 50)
    monkeypatch.setattr(mapping, "HINT_ITEMS_PER_S", per_s)
    mapping._suggest_batches.cache_clear()
    for _ in range(2):
        assert len([*Mapping(Echo(), [range(count)]).results()]) == count
    assert caplog.text.count("Batch the items") == hints
