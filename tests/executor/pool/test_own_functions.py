"""No process loads a function that another program has registered, whatever the actor believes."""

import json
import os
import time
from unittest import mock

import pytest

from ray_sched.errors import StoreDownError
from ray_sched.executor.pool.pins import Pins
from ray_sched.serialization.values import dumps
from ray_sched.signatures.signature import SIGNATURES
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import internal_pb2 as internal
from tests.executor.bench import chain
from tests.waiting import eventually

FIRST, SECOND = "a" * 16, "b" * 16
NEVER_S = 3600.0


def register(bench, name, function, key):
    stored = {f"funcs/{name}": dumps(function), SIGNATURES + name: json.dumps({"process": key}).encode()}
    bench.kvs.put_many({each: bench.kvs.last_write(each, value) for each, value in stored.items()})


def pid_of(bench, key):
    """Return the process of a program."""
    register(bench, f"pid of {key}", lambda _: os.getpid(), key)
    return bench.result(bench.call(f"pid of {key}"))


def one_shot(bench, name, argument):
    return bench.call(name, argument)


def in_dag(bench, name, argument):
    return bench.call_dag(chain(name), {name: 0}, argument)


@pytest.mark.parametrize("call", [one_shot, in_dag])
def test_a_queued_call_follows_its_function_to_another_program(bench, start, tmp_path, call):
    def block(_):
        (tmp_path / "started").touch()
        while not (tmp_path / "end").exists():
            time.sleep(0.01)

    executor = start(NEVER_S)
    register(bench, "block", block, FIRST)
    register(bench, "shared", lambda _, x: ("old", x, os.getpid()), FIRST)
    bench.call("block")
    eventually((tmp_path / "started").exists)
    queued = call(bench, "shared", 1)
    eventually(lambda: executor.status()["queued"] == 1)

    register(bench, "shared", lambda _, x: ("new", x, os.getpid()), SECOND)
    (tmp_path / "end").touch()
    assert bench.result(queued) == ("new", 1, pid_of(bench, SECOND))
    assert bench.result(call(bench, "shared", 2)) == ("new", 2, pid_of(bench, SECOND))
    assert executor.counts()["errors"] == 0


def test_a_call_finds_its_process_although_the_store_was_away_at_first(bench, start, monkeypatch):
    def store_is_away(self, function):
        raise StoreDownError("the store does not answer")

    start(NEVER_S)
    expected = pid_of(bench, FIRST)
    register(bench, "named", lambda _: os.getpid(), FIRST)
    monkeypatch.setattr(Pins, "_read", store_is_away)
    assert bench.result(bench.call("named")) == expected


def test_a_pin_is_not_loaded_again_in_the_process_of_the_earlier_program(bench, start, tmp_path, monkeypatch):
    class Model:
        def __init__(self, library):
            with (tmp_path / "loads").open("a") as loads:
                print(os.getpid(), file=loads)

        def run(self, library):
            return os.getpid()

    start(0.1)
    with monkeypatch.context() as patch:  # the process sees the change before the actor does
        patch.setattr(Pins, "follow_registrations", lambda self: None)
        for name in "pinned", "witness":
            register(bench, name, lambda _: "old", FIRST)
            assert bench.pin(name).success
        register(bench, "pinned", (Model, ()), SECOND)
        register(bench, "witness", lambda _: "new", FIRST)
        eventually(lambda: bench.result(bench.call("witness")) == "new")
        assert not (tmp_path / "loads").exists()
    eventually(lambda: bench.result(bench.call("pinned")) == pid_of(bench, SECOND))
    assert (tmp_path / "loads").read_text().split() == [str(pid_of(bench, SECOND))]


def test_a_function_of_another_python_gets_one_process_until_it_is_registered_again(bench):
    pool, reason = mock.Mock(), "it cannot be loaded (OtherPythonError)"
    pool.process_for.return_value.is_leaving = False
    pool.ask.return_value.result.side_effect = [(cb.EXECUTION_ERROR, reason), (cb.NO_CLOUDBURST_ERROR, "")]
    pins, pin = Pins(pool, bench.kvs, NEVER_S, print, is_release=False), internal.PinFunction(name="old")
    register(bench, "old", abs, FIRST)
    assert [pins.pin(pin) for _ in range(3)] == [(cb.EXECUTION_ERROR, reason)] * 3
    assert pool.process_for.call_count == 1
    register(bench, "old", abs, SECOND)
    assert pins.pin(pin) == (cb.NO_CLOUDBURST_ERROR, "")
