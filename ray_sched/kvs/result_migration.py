"""A step of format 6: the result of a job, or of a call with an idempotency key, moves to its own store key.

Up to format 5, a large result of such a call was only at its result key, which other calls may share. That
key's value is copied for the call that ended last. The results of the others had been overwritten.
"""

from __future__ import annotations

import sqlite3

from ray_sched.core.calls.call import header_of
from ray_sched.core.calls.destination import ONCE
from ray_sched.core.values.blob_names import overwritten
from ray_sched.kvs.value_parts import MAX_PARTS
from ray_sched.serialization.values import failure
from ray_sched.wire import answer_forms
from ray_sched.wire import cloudburst_pb2 as cb


def give_jobs_own_results(file: sqlite3.Connection) -> None:
    """Migrate the rows of ended calls, and the inputs of the jobs that may still run."""
    if not file.execute("SELECT 1 FROM sqlite_master WHERE name = 'jobs'").fetchall():
        return
    _move_inputs(file, _move_results(file))


def _move_results(file: sqlite3.Connection) -> set[str]:
    """Return the ids of the calls whose results were at result keys."""
    latest_first = (
        "SELECT id, header, length(answer), expires_at FROM jobs WHERE ended_at > 0 ORDER BY ended_at DESC"
    )
    rows = [
        (id, key, answer_bytes, expires_at)
        for id, header, answer_bytes, expires_at in file.execute(latest_first)
        if (key := header_of(header).to.key) and not key.startswith(ONCE)
    ]
    written_later: set[str] = set()
    for id, key, answer_bytes, expires_at in rows:
        if not answer_bytes and (key in written_later or not _copy(file, key, ONCE + id, expires_at)):
            lost = failure(overwritten(key), cause=cb.RemoteError.RESULT_LOST)
            file.execute("UPDATE jobs SET answer = ? WHERE id = ?", (lost, id))
        written_later.add(key)
    return {id for id, _, answer_bytes, _ in rows if not answer_bytes}


def _move_inputs(file: sqlite3.Connection, moved: set[str]) -> None:
    """Let jobs read their inputs at the new keys. An input's own row may have expired."""
    with_inputs = "SELECT id, accepted_at, inputs FROM jobs WHERE instr(inputs, ?)"
    for job, accepted_at, serialized in file.execute(with_inputs, (answer_forms.STORED,)).fetchall():
        given = cb.Arguments.FromString(serialized)
        for id, answer in dict(given.inputs).items():
            if (key := answer_forms.stored_key(answer)) and not key.startswith(ONCE):
                if id not in moved:
                    _copy(file, key, ONCE + id, expires_at=accepted_at)  # `uses` keeps it for the job
                    moved.add(id)
                given.inputs[id] = answer_forms.stored_at(ONCE + id)
                file.execute("INSERT OR IGNORE INTO uses VALUES (?, ?, 0)", (ONCE + id, job))
        file.execute("UPDATE jobs SET inputs = ? WHERE id = ?", (given.SerializeToString(), job))


def _copy(file: sqlite3.Connection, key: str, to: str, expires_at: float) -> bool:
    """Copy a key's value. Return whether it has one."""
    rows = file.execute("SELECT part, type, payload, large FROM parts WHERE key = ?", (key,)).fetchall()
    file.execute("DELETE FROM parts WHERE key = ?", (to,))
    for part, kind, payload, large in rows:
        number = None if large is None else _copy_large(file, large)
        file.execute("INSERT INTO parts VALUES (?, ?, ?, ?, ?)", (to, part, kind, payload, number))
    if rows:
        file.execute("INSERT OR REPLACE INTO expiries VALUES (?, ?)", (to, expires_at))
    return bool(rows)


def _copy_large(file: sqlite3.Connection, number: int) -> int:
    """Copy the parts of a large value, and return the number of the copy."""
    [(last_id,)] = file.execute("SELECT max(id) FROM large")
    copy: int = last_id // MAX_PARTS + 1
    file.execute(
        "INSERT INTO large SELECT id + ?, payload FROM large WHERE id >= ? AND id < ?",
        ((copy - number) * MAX_PARTS, number * MAX_PARTS, (number + 1) * MAX_PARTS),
    )
    return copy
