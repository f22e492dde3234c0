"""An interrupted `make demo` leaves nothing behind. `.ci/run` runs it to its end."""

from __future__ import annotations

import signal
import sys
from pathlib import Path

import pytest

from tests.addresses import module_address
from tests.commands import Foreground, assert_nothing_left

DEMO = Path(__file__).parents[1] / "examples" / "demo.py"
HOST = module_address(__name__)


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.usefixtures("without_extras")
@pytest.mark.nightly
def test_ctrl_c_stops_everything(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAY_SCHED_STATE_DIR", str(tmp_path / "state"))
    monkeypatch.setenv("PYTHONUNBUFFERED", "1")
    monkeypatch.setenv("RAY_SCHED_EXECUTOR_COUNT", "1")
    demo = Foreground(sys.executable, str(DEMO), HOST)
    demo.wait_for("Functions, on the executors")
    demo.signal(signal.SIGINT)
    assert demo.wait() == 130, demo.lines
    assert_nothing_left(tmp_path / "state", HOST)
