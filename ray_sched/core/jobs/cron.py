"""The times of a cron expression in a time zone.

An expression for all hours follows real time, so its intervals stay the same when the clocks change. Any
other follows the wall clock: a time that a change repeats counts the first time, and one that it skips counts
at the moment of the change.

The rules of a zone come from the package `tzdata`, or from the system if that has a newer release.
"""

from __future__ import annotations

import contextlib
import zoneinfo
from datetime import datetime, timedelta
from functools import cache
from importlib import resources
from pathlib import Path
from zoneinfo import ZoneInfo

import tzdata  # type: ignore[import-untyped]
from cronsim import CronSim, CronSimError

from ray_sched.errors import BadMessageError


class Cron:
    """Times are Unix seconds."""

    def __init__(self, expression: str, timezone: str) -> None:
        """Raises BadMessageError."""
        self._expression = expression
        try:
            self._zone = _zone(timezone or "UTC")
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


@cache
def _zone(name: str) -> ZoneInfo:
    """Raises LookupError, ValueError, OSError."""
    package = resources.files(tzdata)
    if _system_release() > tzdata.IANA_VERSION or name not in package.joinpath("zones").read_text().split():
        return ZoneInfo.no_cache(name)  # it prefers the system's files
    with package.joinpath(f"zoneinfo/{name}").open("rb") as file:
        return ZoneInfo.from_file(file, name)


def _system_release() -> str:
    """Return the release of the system's time zone files, such as "2025b"; "" if it is not known."""
    for folder in zoneinfo.TZPATH:
        with contextlib.suppress(OSError, ValueError), Path(folder, "tzdata.zi").open() as file:
            release = file.readline().removeprefix("# version").strip()
            return release if release[:4].isdigit() else ""
    return ""
