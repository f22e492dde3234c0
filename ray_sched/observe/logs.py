"""Structured, rate-limited log lines.

- The message is constant for each cause. Values that differ are fields: `log.warning("a result is lost",
  extra=fields(id=..., error=...))`.
- At most `BURST` lines of one cause are written in `PERIOD_S`. The next line has the number of suppressed
  ones. DEBUG lines are not limited.
- Ids, names, keys, addresses and error types are logged. Arguments, results, bodies, and messages of errors
  in user code are not.
"""

from __future__ import annotations

import json
import logging
import re
import sys
import time
from collections.abc import Callable, Hashable
from functools import partial
from typing import Any, Final

from ray_sched.config import Config
from ray_sched.core.bounded_dict import BoundedDict
from ray_sched.core.stats.history import REQUEST, Entry

BURST: Final = 5
PERIOD_S: Final = 5.0
MAX_CAUSES: Final = 1000
"""Causes that a limiter remembers. It forgets the least recent one first."""
_needs_no_quotes: Final = re.compile(r"[\w.:/,+@-]+").fullmatch
"""Whether a value needs no quotes."""


class RateLimiter:
    """Admits `burst` lines of each cause in a period."""

    def __init__(self, burst: int = BURST, period_s: float = PERIOD_S) -> None:
        self._burst = burst
        self._period_s = period_s
        self._causes = BoundedDict[Hashable, tuple[float, int, int]](MAX_CAUSES)
        """By cause: start of its period in seconds, lines admitted in it, lines suppressed since then."""

    def admit(self, cause: Hashable, now: float) -> int | None:
        """Return how many lines were suppressed before this one, or None to suppress this one too."""
        started, admitted, suppressed = self._causes.get(cause, (now, 0, 0))
        if now - started >= self._period_s:
            started, admitted = now, 0
        is_admitted = admitted < self._burst
        admitted += is_admitted
        self._causes[cause] = (started, admitted, 0 if is_admitted else suppressed + 1)
        self._causes.move_to_end(cause)
        return suppressed if is_admitted else None


class RateLimitedWarnings:
    """Logs at most one warning in a period for each message."""

    def __init__(self, log: logging.Logger, period_s: float = PERIOD_S) -> None:
        self._log = log
        self._limiter = RateLimiter(1, period_s)

    def add(self, message: str, why: object) -> None:
        suppressed = self._limiter.admit(message, time.monotonic())
        if suppressed is not None:
            extra = {**fields(why=str(why), suppressed=suppressed), "cause": message}
            self._log.warning("%s", message, extra=extra)


def policy_error_logger(log: logging.Logger) -> Callable[[str], None]:
    """Return the `on_error` for `load_policy`."""
    return partial(RateLimitedWarnings(log).add, "The policy has failed, so the default policy decides")


def fields(**values: object) -> dict[str, Any]:
    """Return the `extra` argument for a log call that adds these fields to the line."""
    return {"fields": values}


def entry_logger(log: logging.Logger, level: int) -> Callable[[Entry], None] | None:
    """Return a callback for `Ring.report_to` that logs each entry, or None if `level` is not logged."""
    if not log.isEnabledFor(level):
        return None

    def log_entry(entry: Entry) -> None:
        names = [name for name in dict.fromkeys(entry.names) if name]
        values = {"id": names[0], "about": ",".join(names[1:])} if names else {}
        if entry.request:
            values["request"] = entry.request
        # Entries that end with a reason are failures. A flood of them may have a new name in each.
        cause = entry.what if entry.what.endswith(": {}") else (entry.what, entry.names)
        log.log(level, "%s", entry.what.format(*entry.facts), extra={**fields(**values), "cause": cause})

    return log_entry


def logger_of_jobs() -> logging.Logger:
    """Return the logger for failed jobs. Its records are for the user's handlers, not for the group's log.

    Django mails only the errors of loggers below `django` to its admins.
    """
    has_django = getattr(getattr(sys.modules.get("django.apps"), "apps", None), "ready", False)
    return logging.getLogger("django.ray_sched_jobs" if has_django else "ray_sched_jobs")


def configure(config: Config, role: str) -> None:
    """Write this package's log lines to stderr, in the configured format. For an actor's own process."""
    handler = logging.StreamHandler()
    handler.setFormatter(_JsonFormatter() if config.log_format == "json" else _KeyValueFormatter())
    handler.addFilter(_Filter(config.group_name, role))
    own = logging.getLogger("ray_sched")
    own.handlers[:] = [handler]
    own.setLevel(config.log_level)
    own.propagate = False
    for name in "ray_sched_jobs", "django.ray_sched_jobs":  # without any handler, Python would use stderr
        logging.getLogger(name).handlers[:] = [logging.NullHandler()]


class _Filter(logging.Filter):
    """Limits the rate of lines, and adds the fields that every line has."""

    def __init__(self, group: str, role: str) -> None:
        super().__init__()
        self._fields = {"group": group, "actor": role}
        self._limiter = RateLimiter()

    def filter(self, record: logging.LogRecord) -> bool:
        values = {**self._fields, **getattr(record, "fields", {})}
        if request := REQUEST.get():
            values.setdefault("request", request)
        if record.levelno > logging.DEBUG:
            cause = getattr(record, "cause", (record.name, record.lineno))
            suppressed = self._limiter.admit(cause, time.monotonic())
            if suppressed is None:
                return False
            if suppressed:
                values["suppressed"] = int(values.get("suppressed", 0)) + suppressed
        record.fields = values
        return True


class _JsonFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        return json.dumps(_content(self, record), default=str)


class _KeyValueFormatter(logging.Formatter):
    """`time=... level=... group=... actor=... msg="..." key=value`."""

    def format(self, record: logging.LogRecord) -> str:
        return " ".join(f"{key}={_quoted(value)}" for key, value in _content(self, record).items())


def _content(formatter: logging.Formatter, record: logging.LogRecord) -> dict[str, Any]:
    at = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created)) + f".{int(record.msecs):03d}Z"
    content = {"time": at, "level": record.levelname, "logger": record.name, "msg": record.getMessage()}
    content |= getattr(record, "fields", {})
    if record.exc_info:
        content["traceback"] = formatter.formatException(record.exc_info)
    return content


def _quoted(value: object) -> str:
    text = str(value)
    return text if _needs_no_quotes(text) else json.dumps(text)
