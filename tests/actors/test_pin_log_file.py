"""The log of pins outlives a killed process."""

from __future__ import annotations

from pathlib import Path

import pytest

from ray_sched.actors.policy import PinLog

A, B = ("10.0.0.1", 0), ("10.0.0.2", 1)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "pins"


def test_a_killed_process_leaves_what_was_not_discarded(path: Path) -> None:
    pins = PinLog(path)
    for address, function in ((A, "f"), (A, "g"), (B, "f"), (B, "f")):
        pins.add(address, function)
    pins.discard(A, "g")
    pins.discard(A, "never")
    for _ in range(2):
        assert PinLog(path).sent() == [(A, "f"), (B, "f")]


def test_closing_removes_the_file(path: Path) -> None:
    pins = PinLog(path)
    pins.add(A, "f")
    pins.close()
    pins.close()
    assert not list(path.parent.iterdir())
