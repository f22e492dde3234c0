"""A test's mocks and skipped delays have the effects that its author expects."""

from __future__ import annotations

from unittest import mock

import ray_sched
from ray_sched.testing import local_group

STATE = {"weights": "real"}
EVENTS = []


def load():
    STATE["model"] = STATE["weights"]


@ray_sched.function(setup=load)
def predict():
    return STATE["model"]


@ray_sched.function
def read(padding):
    with open("settings") as file:
        return file.read(), padding


@ray_sched.function(retries=3, retry_delay_s=(60, 60))
def note(event, failures):
    EVENTS.append(event)
    if EVENTS.count(event) <= failures:
        raise OSError


def test_each_group_runs_a_setup_again():
    with local_group(), mock.patch.dict(STATE, weights="fake"):
        assert predict().result() == "fake"
    with local_group():
        assert predict().result() == "real"


def test_only_the_function_sees_a_mock_of_open():
    large = bytes(2 << 20)
    with local_group(), mock.patch("builtins.open", mock.mock_open(read_data="mocked")):
        assert read(large).result() == ("mocked", large)


def test_skipped_time_counts_for_all_delays():
    with local_group() as group:
        group.hold_jobs()
        note.enqueue("pay", 3)
        note.options(delay_s=110).enqueue("expire", 0)
        group.run_jobs()
    assert EVENTS == ["pay", "pay", "expire", "pay", "pay"]
