"""Functions with batches or `setup`, without a group."""

from __future__ import annotations

import copy
import json
import pickle
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import pytest

from ray_sched.client.functions import plain
from ray_sched.client.peers.cloudburst import CloudburstPeer
from ray_sched.client.uploads.registration import Registration
from ray_sched.core.catalog import function_settings
from ray_sched.core.catalog.function_settings import NO_SETTINGS, FunctionSettings
from ray_sched.errors import BadMessageError
from ray_sched.runtime import served
from ray_sched.runtime.served import results_of_batch, with_settings
from ray_sched.signatures.signature import signature_of


def lengths(texts: list[str]) -> list[int | ValueError]:
    """Count characters."""
    return [len(text) or ValueError("empty") for text in texts]


def items(texts: list[str]) -> Any:
    yield from texts


@pytest.mark.parametrize(
    ("function", "settings", "text"),
    [
        (lengths, {"batch_size": 0}, "batch_size must be an integer between 1 and 10000, got 0"),
        (lengths, {"batch_size": True}, "batch_size must be .*, got True"),
        (lengths, {"batch_size": 2, "batch_wait_s": float("nan")}, "batch_wait_s must be .*, got nan"),
        (lengths, {"batch_wait_s": 1}, "requires batch_size"),
        (lengths, {"replicas": 2}, "requires setup"),
        (lengths, {"setup": print, "replicas": 0}, "replicas must be .*, got 0"),
        (lengths, {"setup": {}}, "without calling it"),
        (lengths, {"setup": lengths}, "setup must be callable without arguments"),
        (lengths, {"setup": items}, "setup must not be a generator"),
        (items, {"batch_size": 2}, "a generator cannot have batch_size"),
        (lambda: [], {"batch_size": 2}, "at least one parameter"),
        (lambda *texts: [], {"batch_size": 2}, r"neither \*args"),
    ],
)
def test_wrong_settings_are_refused(function: Any, settings: dict[str, Any], text: str) -> None:
    with pytest.raises(BadMessageError, match=text):
        with_settings(function, **settings)


def test_a_cloudburst_scheduler_is_refused() -> None:
    session: Any = SimpleNamespace(peer=CloudburstPeer())
    with pytest.raises(BadMessageError, match="a Cloudburst scheduler supports neither batch_size nor setup"):
        Registration(session, with_settings(lengths, batch_size=2), None, plain)


def test_a_batch_function_looks_like_one_for_a_single_item() -> None:
    one = pickle.loads(pickle.dumps(with_settings(lengths, batch_size=4)))
    assert one("abc") == one(texts="abc") == 3
    with pytest.raises(ValueError, match="empty"):
        one("")
    described = json.loads(signature_of(plain(one)))
    assert (described["text"], described["doc"]) == ("(texts: str) -> int", "Count characters.")


@pytest.mark.parametrize("results", ["ab", b"ab", {1: 2, 3: 4}, {1, 2}, None, iter([1, 2])])
def test_results_without_an_order_of_items_are_refused(results: Any) -> None:
    with pytest.raises(BadMessageError, match="return a list of results"):
        results_of_batch(results, 2)


def test_a_failed_setup_runs_again_after_a_pause_and_then_never_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    outcomes, now = [None, OSError("down")], 0.0
    monkeypatch.setattr(served.time, "monotonic", lambda: now)

    def connect() -> None:
        if error := outcomes.pop():
            raise error

    function = with_settings(abs, setup=connect)
    for _ in range(2):
        with pytest.raises(OSError, match="down"):
            function(-1)
    now = served.SETUP_BACKOFF_S
    assert [function(-1), function(-2)] == [1, 2]


def test_settings_are_read_back_from_names() -> None:
    private = FunctionSettings(32, 0.005, 2, program="ab12")
    name = function_settings.private_name("f~12", private)
    assert function_settings.settings_in(name) == private
    assert function_settings.settings_in("b1w1r1p1") == function_settings.settings_in("f~12") == NO_SETTINGS


def test_threads_run_a_setup_once_and_wait_for_it() -> None:
    runs: list[None] = []

    def setup() -> None:
        time.sleep(0.05)  # the other threads arrive meanwhile
        runs.append(None)

    function = with_settings(len, setup=setup)
    with ThreadPoolExecutor(4) as threads:
        assert [*threads.map(function, [runs] * 4)] == [1] * 4
    assert copy.deepcopy(vars(function)).keys() == vars(function).keys()  # a lock would raise
