"""The times of a cron expression in a time zone.

The syntax is that of `crontab(5)`, with optional seconds first.

An expression for all hours follows real time, so its intervals stay the same when the clocks change. Any
other expression follows the wall clock. If a change repeats a time, only the first one counts. If a change
skips a time, the moment of the change counts instead.

The rules of a zone come from the package `tzdata`, or from the system if that has a newer release.
"""

from __future__ import annotations

import contextlib
import re
import zoneinfo
from datetime import datetime, timedelta
from functools import cache
from importlib import resources
from pathlib import Path
from typing import Final

import tzdata  # type: ignore[import-untyped]
from cronsim import CronSim, CronSimError

from ray_sched.errors import InvalidArgumentError

NICKNAMES: Final = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}
_PERIODS: Final = {"seconds": 60, "minutes": 60, "hours": 24, "days": 31, "months": 12, "weekdays": 7}
"""The attribute of `CronSim` for each of six fields, and after how many values it begins again."""


class Cron:
    """A cron expression in a time zone. Times are Unix seconds."""

    def __init__(self, expression: str, timezone: str) -> None:
        """Parse the expression, and look up the time zone. Raises InvalidArgumentError."""
        self._expression = _spelled_out(expression)
        self._six_fields = ["0", *self._expression.split()][-6:]
        try:
            self._zone = _zone(timezone or "UTC")
        except (LookupError, ValueError, OSError):
            raise InvalidArgumentError(
                f"{timezone!r} is not a time zone: use an IANA name such as 'Europe/Berlin' or 'UTC'"
            ) from None
        try:
            self._is_hourly = len(_parsed(self._expression).hours) == 24
        except (CronSimError, ValueError) as error:
            raise InvalidArgumentError(
                f"{expression!r} is not a cron expression ({error}): expected minute, hour, day of the "
                "month, month and day of the week, such as '30 2 * * *'"
            ) from None

    def first_after(self, unix_s: float) -> float:
        """Return the first time of a new schedule. Raises InvalidArgumentError for a bad expression."""
        self._check_steps()
        if not (first := self.after(unix_s)):
            raise InvalidArgumentError(
                f"the cron expression {self._expression!r} never matches in the next 50 years"
            )
        return first

    def _check_steps(self) -> None:
        """Raise InvalidArgumentError for a step longer than its range: `*/90` minutes would be each hour."""
        for position, (name, period) in enumerate(_PERIODS.items()):
            for term in self._six_fields[position].split(","):
                values, _, step = term.partition("/")
                if not step or step == str(period):
                    continue
                alone = ["*"] * position + [values if "-" in values else "*"] + ["*"] * (5 - position)
                most = min(period, len(getattr(_parsed(" ".join(alone)), name)))
                if not step.isdigit() or int(step) > most:
                    raise InvalidArgumentError(
                        f"{term!r} cannot mean every {step} {name}, because its range has only {most}: "
                        "use a larger unit, as in '0 */2 * * *', or several schedules"
                    )

    def after(self, unix_s: float) -> float:
        """Return the first time after this one; 0 if there is none."""
        start = datetime.fromtimestamp(int(unix_s), self._zone)
        if self._is_hourly:  # with six fields, cronsim follows real time
            times = (each.timestamp() for each in CronSim(" ".join(self._six_fields), start))
        else:
            times = (self._moment_of(each) for each in CronSim(self._expression, start.replace(tzinfo=None)))
        return next((each for each in times if each > unix_s), 0.0)

    def latest(self, first: float, until: float) -> float:
        """Return the expression's latest time up to `until`. `first` must be one of its times."""
        found, low, high = first, first, until
        while high - low >= 1:  # a binary search, because an outage may have missed millions of times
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


def _spelled_out(expression: str) -> str:
    """Return an expression as cronsim reads it. Raises InvalidArgumentError."""
    nickname = expression.strip().lower()
    if not nickname.startswith("@"):
        return re.sub(r"(?i)\b([1-6]|mon|tue|wed|thu|fri|sat)-sun\b", r"\1-7", expression)
    if nickname not in NICKNAMES:
        raise InvalidArgumentError(f"{expression!r} is not a cron expression: use {', '.join(NICKNAMES)}")
    return NICKNAMES[nickname]


def _parsed(expression: str) -> CronSim:
    return CronSim(expression, datetime(2000, 1, 1))


@cache
def _zone(name: str) -> zoneinfo.ZoneInfo:
    """Return the time zone with this name. Raises LookupError, ValueError or OSError."""
    package = resources.files(tzdata)
    if _system_release() > tzdata.IANA_VERSION or name not in package.joinpath("zones").read_text().split():
        return zoneinfo.ZoneInfo.no_cache(name)  # it prefers the system's files
    with package.joinpath(f"zoneinfo/{name}").open("rb") as file:
        return zoneinfo.ZoneInfo.from_file(file, name)


def _system_release() -> str:
    """Return the release of the system's time zone files, such as "2025b"; "" if it is not known."""
    for folder in zoneinfo.TZPATH:
        with contextlib.suppress(OSError, ValueError), Path(folder, "tzdata.zi").open() as file:
            release = file.readline().removeprefix("# version").strip()
            return release if release[:4].isdigit() else ""
    return ""
