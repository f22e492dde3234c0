"""A wrong declared schedule fails when its module is imported."""

from __future__ import annotations

from typing import Any

import pytest

import ray_sched
from ray_sched import InvalidArgumentError, Periodic


def clean_up(days: int = 7) -> None:
    pass


@pytest.mark.parametrize(
    ("schedule", "error"),
    [
        ("often", "cron expression"),
        ("*/90 * * * *", "cannot mean every 90 minutes"),
        (60, "must be a cron expression"),
        (["@daily", None], "must be a cron expression"),
    ],
)
def test_a_wrong_schedule(schedule: Any, error: str) -> None:
    with pytest.raises(InvalidArgumentError, match=error):
        ray_sched.function(clean_up, schedule=schedule)


@pytest.mark.parametrize(
    ("fields", "error"), [({"timezone": "Berlin"}, "time zone"), ({"args": "7"}, "must be a tuple")]
)
def test_a_wrong_field(fields: dict[str, Any], error: str) -> None:
    with pytest.raises(InvalidArgumentError, match=error):
        Periodic("@daily", **fields)


def test_the_arguments_must_match_the_function() -> None:
    with pytest.raises(TypeError, match="weeks"):
        ray_sched.function(clean_up, schedule=Periodic("@daily", kwargs={"weeks": 1}))


def test_large_arguments_are_refused() -> None:
    with pytest.raises(InvalidArgumentError, match="let the function read that data"):
        Periodic("@daily", args=(bytes(200_000),)).serialized("clean_up")


def test_a_function_without_a_name_cannot_have_a_schedule() -> None:
    with pytest.raises(InvalidArgumentError, match="needs a name"):
        ray_sched.function(lambda: None, schedule="@daily")
