"""The table of the states of calls."""

from __future__ import annotations

from pathlib import Path

import ray_sched
from ray_sched.core.calls.call_states import NEW, TRANSITIONS, CallState


def test_each_state_can_be_reached_and_each_transition_names_its_file() -> None:
    reached: set[CallState | None] = {NEW}
    for _ in CallState:
        reached |= {after for before, after in TRANSITIONS if before in reached}
    assert reached == {NEW, *CallState}
    for file, _ in TRANSITIONS.values():
        assert (Path(ray_sched.__file__).parent / file).exists()
