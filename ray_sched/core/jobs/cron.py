"""The times of a cron expression in a time zone.

An expression for all hours follows real time, so its intervals stay the same when the clocks change. Any
other follows the wall clock: a time that a change repeats counts the first time, and one that it skips counts
at the moment of the change.
"""

from __future__ import annotations

from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from ray_sched.errors import BadMessageError


class Cron:
    """Times are Unix seconds."""

    def __init__(self, expression: str, timezone: str) -> None:
        """Raises BadMessageError."""
        self._expression = expression
        try:
            self._zone = ZoneInfo(timezone or "UTC")
        except (LookupError, ValueError, OSError):
            raise BadMessageError(
                f"{timezone!r} is not a time zone: give a name such as 'Europe/Berlin' or 'UTC'"
            ) from None
        try:
            self._is_hourly = len(CronSim(expression, datetime(2000, 1, 1)).hours) == 24
        except (CronSimError, ValueError) as error:
            raise BadMessageError(
                f"{expression!r} is not a cron expression ({error}): give minute, hour, day of the month, "
                "month and day of the week, such as '30 2 * * *'"
            ) from None

    def after(self, unix_s: float) -> float:
        """Return the first time after this one; 0 if there is none."""
        start = datetime.fromtimestamp(int(unix_s), self._zone)
        if self._is_hourly:  # with six fields, cronsim follows real time
            fields = ["0", *self._expression.split()][-6:]
            times = (each.timestamp() for each in CronSim(" ".join(fields), start))
        else:
            times = (self._moment_of(each) for each in CronSim(self._expression, start.replace(tzinfo=None)))
        return next((each for each in times if each > unix_s), 0.0)

    def latest(self, first: float, until: float) -> float:
        """Return the latest time from `first`, which is one, up to `until`."""
        found, low, high = first, first, until
        while high - low >= 1:  # a search, because an outage may have missed millions of times
            middle = (low + high) / 2
            if 0 < (following := self.after(middle)) <= until:
                found = low = following
            else:
                high = middle
        return following if 0 < (following := self.after(found)) <= until else found

    def _moment_of(self, wall: datetime) -> float:
        while True:
            unix_s = wall.replace(tzinfo=self._zone, fold=0).timestamp()
            if datetime.fromtimestamp(unix_s, self._zone).replace(tzinfo=None) == wall:
                return unix_s
            wall = wall.replace(second=0) + timedelta(minutes=1)
