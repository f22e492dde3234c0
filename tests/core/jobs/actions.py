"""What several tests do to a `Head`: plain calls, schedules and steps of the clock."""

from __future__ import annotations

from typing import Any

import pytest

from ray_sched.core.clock import SETTLE_S
from ray_sched.wire import jobs_pb2 as pb
from tests.world.head import DAY, Head
from tests.world.messages import ADDRESS, CLIENT, arguments, header

PLAIN: dict[str, Any] = {"detached": False, "caller": CLIENT, "reply_to": ADDRESS}
YEAR = 365 * DAY
both_ways = pytest.mark.parametrize("how", ["while it runs", "while it is down"])


def schedule(
    head: Head, cron: str = "0 * * * *", argument: int = 1, timezone: str = "", **fields: Any
) -> None:
    message = pb.Schedule(name="report", cron=cron, timezone=timezone, header=header(**fields).raw)
    message.arguments = arguments(argument).SerializeToString()
    head.ask(head.handler.jobs.on_schedule, message)


def listed(head: Head) -> list[pb.Schedule]:
    return [
        *pb.ScheduleList.FromString(
            head.ask(head.handler.jobs.on_list_schedules, pb.ListSchedules())
        ).schedules
    ]


def step(head: Head, seconds: float, how: str = "while it runs") -> None:
    """Set the clock for good."""
    if how == "while it is down":
        head.lose_power(seconds)
    else:
        head.unix_s += seconds
        head.later(0)
        head.later(SETTLE_S)
