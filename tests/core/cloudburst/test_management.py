"""What an executor reports to the management node."""

from __future__ import annotations

from ray_sched.core.cloudburst.management import MAX_RUNTIMES, ManagementReports
from ray_sched.wire import internal_pb2 as internal


def test_run_times_are_reported_between_statuses_that_list_their_function() -> None:
    reports = ManagementReports("10.0.0.1", 0, internal.CPU)

    def period(now: float, pinned: list[str], running: bool = True) -> tuple[list[str], dict[str, int]]:
        reports.function_ran("f", 0.1)
        reports.function_ran("pinned nowhere", 0.1)
        status, statistics = reports.take(pinned, 0.0, running, now)
        return list(status.functions), {each.name: each.call_count for each in statistics.functions}

    assert period(0, ["f"]) == (["f"], {})
    assert period(5, ["f"]) == (["f"], {"f": 2})
    assert period(10, []) == (["f"], {})
    assert period(15, []) == ([], {})
    assert period(20, ["f"]) == (["f"], {})
    assert period(25, ["f"], running=False) == ([], {})


def test_a_busy_executor_reports_the_right_mean_and_a_utilization_that_the_node_survives() -> None:
    reports = ManagementReports("10.0.0.1", 0, internal.CPU)
    reports.take(["f"], 0.0, True, 0)
    for _ in range(3 * MAX_RUNTIMES):
        reports.function_ran("f", 0.5)
    status, statistics = reports.take(["f"], 1.0, True, 5)
    assert status.utilization == 0.9
    assert [sum(each.runtime) / each.call_count for each in statistics.functions] == [0.5]
