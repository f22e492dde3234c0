"""The options of a call, as values."""

from __future__ import annotations

import pickle
from datetime import UTC, datetime
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from ray_sched.client.options import DECLARED, DEFAULTS, NAMES, Changes, Options
from ray_sched.errors import BadMessageError
from ray_sched.wire.calls_pb2 import CallOptions
from tests.client.conftest import FakeIngress

NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)


def test_a_delay_makes_a_job_and_replaces_the_one_before() -> None:
    delayed = DEFAULTS.changed({"delay_s": 5})
    assert (delayed.message().delay_s, delayed.message().detached) == (5, True)
    at_noon = delayed.changed({"at": NOON}).message()
    assert (at_noon.delay_s, at_noon.at_unix_s) == (0, NOON.timestamp())


def test_the_two_moments_of_a_repeated_hour_differ() -> None:
    first = datetime(2030, 10, 27, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"))
    assert Options(at=first) != Options(at=first.replace(fold=1))


@pytest.mark.parametrize(
    "changes",
    [
        {"delay_s": -1},
        {"delay_s": float("nan")},
        {"delay_s": "5"},
        {"at": datetime(2030, 1, 1)},
        {"at": 5},
        {"at": NOON, "delay_s": 1},
        {"retry_delay_s": (2, 1)},
        {"retry_delay_s": (1, 2, 3)},
        {"retry_delay_s": ()},
        {"retry_delay_s": "12"},
        {"limit": ""},
        {"lock": 17},
        {"affinity": 17},
        {"affinity": ""},
    ],
    ids=str,
)
def test_a_wrong_value_is_refused(changes: Any) -> None:
    with pytest.raises(BadMessageError, match=r"must be .*, got |mutually exclusive"):
        DEFAULTS.changed(changes)


def test_stored_options_without_the_newer_fields_work() -> None:
    old = Options(retries=2)
    for name in "delay_s", "at", "limit", "lock", "affinity":
        del vars(old)[name]
    loaded = pickle.loads(pickle.dumps(old))
    assert {loaded} == {Options(retries=2)}
    assert loaded.changed({"lock": "a"}).message() == Options(retries=2, lock="a").message()


def test_a_long_key_is_refused_before_it_is_sent() -> None:
    with pytest.raises(BadMessageError, match="the idempotency key has 5000000 bytes: the limit is 65536"):
        Options(key="k" * 5_000_000)


def test_a_long_affinity_value_is_refused_before_it_is_sent() -> None:
    with pytest.raises(BadMessageError, match="the affinity value has 1026 bytes: the limit is 1024"):
        Options(affinity="é" * 513)


def test_affinity_values_share_one_registered_function(ingress: FakeIngress) -> None:
    function, names = ingress.client.function(abs), set()
    for value in "abc":
        ingress.client.submit(function.options(affinity=value), 1)
        header = ingress.next_call().header
        assert header.options.affinity == value
        names.add(header.name)
    assert names == {function.name}


def test_each_option_has_a_type_and_a_field_of_the_message() -> None:
    assert tuple(Changes.__annotations__) == NAMES
    assert sorted(each.wire_name for each in DECLARED.values()) == sorted(
        CallOptions.DESCRIPTOR.fields_by_name
    )


def test_callers_by_name_get_the_options_that_are_declared_for_them() -> None:
    kept: Any = {"retries": 2, "time_limit_s": 0.5, "priority": -3, "limit": "a", "lock": "b"}
    kept |= {"retry_delay_s": (0, 5), "on_failure": "alert", "key_ttl_s": 0, "affinity": "c"}
    stored = Options(**kept, retry_on=(KeyError,), key="k", executor="gpu", delay_s=1).message()
    found = Options.of_function(stored.SerializeToString())
    assert found.message() == Options(**kept, retry_on=(KeyError,)).message()


@pytest.mark.parametrize("name", ["retries", "priority", "detached", "retry_on"])
def test_none_is_no_value_of_an_option_with_another_default(name: str) -> None:
    changes: Any = {name: None}
    with pytest.raises(BadMessageError, match=f"{name} must be .*, got None"):
        DEFAULTS.changed(changes)
