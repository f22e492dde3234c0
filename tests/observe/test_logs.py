"""Log lines: format, fields and rate limits."""

from __future__ import annotations

import json
import logging
from typing import Any

import pytest

from ray_sched.config import Config
from ray_sched.core.stats.history import Ring
from ray_sched.observe import logs

pytestmark = pytest.mark.usefixtures("logging_kept")
Capture = pytest.CaptureFixture[str]
log = logging.getLogger("ray_sched.test")


def test_lines_of_a_cause_are_limited_and_the_suppressed_ones_counted() -> None:
    limiter = logs.RateLimiter(burst=2, period_s=5.0)
    assert [limiter.admit("a", at) for at in (0.0, 0.1, 0.2, 0.3)] == [0, 0, None, None]
    assert limiter.admit("b", 0.4) == 0, "each cause has its own limit"
    assert [limiter.admit("a", at) for at in (5.0, 5.1, 5.2)] == [2, 0, None]


def test_the_least_recent_cause_is_forgotten_first() -> None:
    limiter = logs.RateLimiter(burst=1)
    for number in range(logs.MAX_CAUSES + 1):
        assert limiter.admit(number, 0.0) == 0
    assert limiter.admit(1, 0.0) is None
    assert limiter.admit(0, 0.0) == 0


def configure(log_format: str = "json", level: str = "INFO") -> None:
    logs.configure(Config(host="127.0.18.3", log_format=log_format, log_level=level), "ingress")


def records(capsys: Capture) -> list[dict[str, Any]]:
    return [json.loads(line) for line in capsys.readouterr().err.splitlines()]


def test_a_line_has_keys_and_values(capsys: Capture) -> None:
    configure("key=value")
    log.warning("a result is lost", extra=logs.fields(id="id-1", why='it is "full"'))
    line = capsys.readouterr().err
    assert line.startswith("time=20")
    assert line.endswith(
        'level=WARNING logger=ray_sched.test msg="a result is lost" group=127.0.18.3 actor=ingress '
        'id=id-1 why="it is \\"full\\""\n'
    )


def test_a_json_line_contains_the_traceback(capsys: Capture) -> None:
    configure()
    try:
        raise ValueError("wrong")
    except ValueError:
        log.exception("a request failed", extra=logs.fields(id="id-2"))
    (record,) = records(capsys)
    assert (record["msg"], record["id"]) == ("a request failed", "id-2")
    assert record["traceback"].endswith("ValueError: wrong")


def test_repeated_lines_are_limited_except_debug_lines(capsys: Capture) -> None:
    configure(level="DEBUG")
    for _ in range(100):
        log.warning("again")
        log.debug("each")
    log.warning("another cause")
    messages = [record["msg"] for record in records(capsys)]
    assert [messages.count(text) for text in ("again", "each", "another cause")] == [logs.BURST, 100, 1]


def test_rate_limited_warnings_are_logged_once_for_each_message(capsys: Capture) -> None:
    configure()
    warnings = logs.RateLimitedWarnings(log, period_s=60.0)
    for number in range(10):
        warnings.add("a message was dropped", number)
        warnings.add("an answer was dropped", number)
    logged = [(record["msg"], record["why"]) for record in records(capsys)]
    assert logged == [("a message was dropped", "0"), ("an answer was dropped", "0")]


def test_entries_of_a_history_are_logged_and_failures_limited(capsys: Capture) -> None:
    configure()
    assert logs.entry_logger(log, logging.DEBUG) is None, "the level is INFO"
    ring = Ring(10)
    ring.report_to(logs.entry_logger(log, logging.INFO))
    ring.note(1.0, ("line", "", "f", "line"), "pin of {} is lost", "f")
    (record,) = records(capsys)
    assert (record["msg"], record["id"], record["about"]) == ("pin of f is lost", "line", "f")
    for number in range(100):
        ring.note(1.0, (f"d{number}",), "DAG {} was not created: {}", f"d{number}", "why")
        ring.note(1.0, (f"f{number}",), "function {} is registered", f"f{number}")
    messages = [record["msg"] for record in records(capsys)]
    assert sum("was not created" in message for message in messages) == logs.BURST
    assert sum("is registered" in message for message in messages) == 100
