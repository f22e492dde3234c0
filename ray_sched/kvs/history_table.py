"""The table in the store's file that has the calls of each function for each minute of the last week.

The Ingress writes and reads it through its own connections (`ingress/job_file.py`).
"""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence
from dataclasses import astuple, fields
from typing import Final

from ray_sched.core.stats.tallies import MINUTE_S, MinuteRow, Tally
from ray_sched.wire import jobs_pb2 as pb

KEPT_S: Final = 7 * 86_400
MAX_FUNCTIONS: Final = 1000
"""The most functions in one answer. Those with the most failures come first, then those with most calls."""

CREATE_HISTORY: Final = (
    """
    CREATE TABLE history (
        minute INTEGER, function TEXT, calls INTEGER, failed INTEGER, retries INTEGER, waited_s REAL,
        longest_wait_s REAL, PRIMARY KEY (minute, function)
    ) WITHOUT ROWID
    """,
)
_ADD: Final = """
    INSERT INTO history VALUES (?, ?, ?, ?, ?, ?, ?) ON CONFLICT (minute, function) DO UPDATE SET
        calls = calls + excluded.calls, failed = failed + excluded.failed,
        retries = retries + excluded.retries, waited_s = waited_s + excluded.waited_s,
        longest_wait_s = max(longest_wait_s, excluded.longest_wait_s)
"""
_SUMS: Final = """
    sum(calls), sum(failed), sum(retries), sum(waited_s), max(longest_wait_s)
    FROM history WHERE minute >= :since AND :function IN ('', function)
"""
_BY_TIME: Final = f"SELECT minute / :step * :step, {_SUMS} GROUP BY 1 ORDER BY 1"
_BY_FUNCTION: Final = f"SELECT function, {_SUMS} GROUP BY 1 ORDER BY 3 DESC, 2 DESC LIMIT {MAX_FUNCTIONS}"
_COUNTS: Final = [each.name for each in fields(Tally)]


def add(connection: sqlite3.Connection, rows: Sequence[MinuteRow]) -> None:
    """Add counts, and delete those that are too old. The caller must have begun a transaction."""
    connection.executemany(_ADD, [(row.minute, row.function, *astuple(row.tally)) for row in rows])
    connection.execute("DELETE FROM history WHERE minute < ?", (rows[-1].minute - KEPT_S,))


def read(connection: sqlite3.Connection, wanted: pb.ReadHistory, unix_s: float) -> pb.History:
    step_s = MINUTE_S * max(1, wanted.step_minutes)
    since = int(unix_s - min(MINUTE_S * wanted.minutes, KEPT_S)) // step_s * step_s
    parameters = {"since": since, "step": step_s, "function": wanted.function}
    history = pb.History(since=since, until=unix_s, step_s=step_s)
    for at, *counts in connection.execute(_BY_TIME, parameters).fetchall():
        history.by_time.add(at=at, **dict(zip(_COUNTS, counts, strict=True)))
    for function, *counts in connection.execute(_BY_FUNCTION, parameters).fetchall():
        history.by_function.add(function=function, **dict(zip(_COUNTS, counts, strict=True)))
    return history
