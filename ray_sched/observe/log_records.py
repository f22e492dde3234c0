"""The records of `logging` that executors send to programs, as JSON."""

from __future__ import annotations

import json
import logging
from typing import Final

MAX_TEXT: Final = 20_000
HAS_OWN_LEVEL: Final = "ray_sched_has_own_level"
"""An attribute of a record whose logger has its level from the function, and not from the program."""
_LEFT_OUT: Final = ("args", "exc_info", "message", "asctime")
_FORMATTER: Final = logging.Formatter()


def to_json(record: logging.LogRecord) -> str:
    """Return a record with its message and its traceback as text. Raises what formatting them raises."""
    attributes = {name: value for name, value in vars(record).items() if name not in _LEFT_OUT}
    attributes["msg"] = record.getMessage()
    if record.exc_info and not record.exc_text:
        attributes["exc_text"] = _FORMATTER.formatException(record.exc_info)
    return json.dumps({name: _sendable(value) for name, value in attributes.items()})


def _sendable(value: object) -> object:
    """Return a value as it is if JSON has it and it is small, and otherwise its text."""
    try:
        if len(json.dumps(value)) <= MAX_TEXT:
            return value
    except (TypeError, ValueError):
        pass
    return str(value)[:MAX_TEXT]


def from_json(text: str) -> logging.LogRecord:
    return logging.makeLogRecord(json.loads(text))
