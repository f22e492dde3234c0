"""Statistics of calls go to the log if there is no management node."""

from __future__ import annotations

import pytest

from ray_sched.actors.stats_reporter import StatsReporterActor
from ray_sched.config import Config
from ray_sched.core.stats.arrivals import ArrivalBatch
from tests.waiting import eventually

SHORT_PERIODS = {"constants.stats_period_s": 0.1, "constants.background_nice": 0}


@pytest.mark.usefixtures("logging_kept")
def test_calls_of_each_period_are_logged_without_a_management_node(
    ip: str,
    capsys: pytest.CaptureFixture[str],
) -> None:
    lines: list[str] = []

    def logged() -> int:
        lines.extend(line for line in capsys.readouterr().err.splitlines() if "calls=" in line)
        return len(lines)

    def periods() -> int:
        return int(stats.status()["counts"].get("reports", 0))

    stats = StatsReporterActor(Config(host=ip).replace(**SHORT_PERIODS))
    try:
        stats.record(ArrivalBatch({"f": 3, "g": 5}, {"d": [0.5]}))
        eventually(lambda: logged() == 1, "a line about the calls")
        past = periods()
        eventually(lambda: periods() > past + 1, "periods without calls")
        stats.record(ArrivalBatch({"f": 1}))
        eventually(lambda: logged() == 2, "a line about the later call")
    finally:
        stats.stop()
    assert 'msg="calls=g:5,f:3,d(dag):2"' in lines[0]
    assert 'msg="calls=f:1"' in lines[1]
