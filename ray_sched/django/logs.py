"""Rate-limited logging. Django mails each error of the loggers below `django` to its admins."""

from __future__ import annotations

import functools
import logging
import time


def log_hourly(log: logging.Logger, level: int, message: str) -> None:
    """Log a message at most once in each hour of the monotonic clock."""
    _log_once(log, level, message, int(time.monotonic() / 3600))


@functools.lru_cache(maxsize=1000)
def _log_once(log: logging.Logger, level: int, message: str, hour: int) -> None:
    log.log(level, "%s", message)
