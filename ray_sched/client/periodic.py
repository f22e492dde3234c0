"""Schedules that a release declares in its code. `core/jobs/schedules.py` runs them."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from typing import Any, Final

from ray_sched.client.request_builders import build_arguments
from ray_sched.client.values.arguments import ArgumentDependencies
from ray_sched.errors import InvalidArgumentError
from ray_sched.wire import jobs_pb2
from ray_sched.wire.calls_pb2 import CallHeader
from ray_sched.wire.codec import check_name

MAX_ARGUMENT_BYTES: Final = 100_000
"""The arguments are in the table of releases, which is one value in the store."""


@dataclass(frozen=True)
class Periodic:
    """A schedule that is [declared in the code](jobs.md#cron-schedules) of an app.

    The constructor raises InvalidArgumentError for an invalid expression or time zone.

    Example:
        ```python
        @ray_sched.function(schedule=ray_sched.Periodic("30 2 * * *", args=(7,), timezone="Europe/Berlin"))
        def clean_up(days: int) -> None: ...
        ```
    """

    cron: str
    """A cron expression, as for `Client.schedule`."""
    args: Sequence[Any] = ()
    """Positional arguments for the function."""
    kwargs: Mapping[str, Any] = field(default_factory=dict)
    """Keyword arguments for the function."""
    _: KW_ONLY
    timezone: str | None = None
    """The time zone of the expression. Default: `TIME_ZONE` for a Django task, and otherwise UTC."""
    name: str | None = None
    """The name of the schedule. Default: that of the function."""

    def __post_init__(self) -> None:
        from ray_sched.core.jobs.cron import Cron  # other programs do not need it

        if not isinstance(self.args, (list, tuple)):
            raise InvalidArgumentError(f"a schedule's args must be a tuple, got {type(self.args).__name__}")
        if self.name is not None:
            check_name("a schedule", self.name)
        timezone = "UTC" if self.timezone is None else check_name("a time zone", self.timezone)
        Cron(check_name("a cron expression", self.cron), timezone).first_after(time.time())

    def serialized(self, function: str, note: bytes = b"") -> bytes:
        """Internal: return the `Schedule` for a deployed function. Raises InvalidArgumentError."""
        name, needs = self.name or function, ArgumentDependencies()
        what = f"schedule {name!r}"
        arguments = build_arguments(what, function, self.args, self.kwargs, needs, False).SerializeToString()
        if len(arguments) > MAX_ARGUMENT_BYTES:
            raise InvalidArgumentError(
                f"the arguments of {what} have {len(arguments):,} bytes, more than {MAX_ARGUMENT_BYTES:,}: "
                "let the function read that data"
            )
        header = CallHeader(name=function, note=note).SerializeToString()
        return jobs_pb2.Schedule(
            name=name, cron=self.cron, timezone=self.timezone, header=header, arguments=arguments
        ).SerializeToString()


def schedules_in(option: object) -> list[Periodic]:
    """Return the schedules in a decorator's option `schedule`. Raises InvalidArgumentError."""
    if option is None:
        return []
    given: Sequence[Any] = option if isinstance(option, (list, tuple)) else [option]
    if not all(isinstance(each, (str, Periodic)) for each in given):
        raise InvalidArgumentError(
            f"schedule must be a cron expression, a ray_sched.Periodic, or a list of them, got {option!r}"
        )
    return [Periodic(each) if isinstance(each, str) else each for each in given]
