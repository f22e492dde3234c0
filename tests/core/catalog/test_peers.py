"""What schedulers send each other."""

from __future__ import annotations

from ray_sched.core.catalog.peers import dags_in, locations_in, status_message


def test_cloudburst_schedulers_read_only_what_they_can_call_and_ours_read_all() -> None:
    locations = [("f", ("10.0.0.1", 0)), ("g", ("10.0.0.2", 3)), ("placed", ("10.0.0.2", 1000))]
    dags = {"b": ["f", "g"], "a": ["f"], "far": ["f", "placed"], "lost": ["nowhere"]}
    message = status_message(dags, reversed(locations), threads=10)
    assert list(message.dags) == ["a", "b"]
    assert [place.name for place in message.function_locations] == ["f", "g"]
    assert dags_in(message) == sorted(dags)
    assert locations_in(message) == locations
