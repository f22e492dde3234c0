"""A step of format 7: the values that jobs, schedules and DAGs need get holders.

Up to format 6, `uses` named the values that any job of a program might need. Each such list becomes a hold
key, which the program's jobs and schedules need. The Scheduler renewed the expiry of the functions of DAGs.
`OLD_DAGS` holds all unnamed functions until the Scheduler has given each DAG its own hold key.
"""

from __future__ import annotations

import json
import sqlite3
from collections import defaultdict
from collections.abc import Iterable
from typing import Final

from ray_sched.core.calls.holders import HOLD_VALUE, HOLDS
from ray_sched.core.catalog.registry import FUNCTIONS
from ray_sched.kvs.lattices import LWW
from ray_sched.kvs.needs import CREATE_USES, SCHEDULE
from ray_sched.wire import calls_pb2 as pb

OLD_DAGS: Final = f"{HOLDS}migrated/dags"
_MAY_RUN: Final = "ended_at = 0 OR (is_job AND state = 'failed')"


def give_values_holders(file: sqlite3.Connection) -> None:
    expiring = file.execute("SELECT key FROM expiries WHERE key GLOB ?", (FUNCTIONS + "*",))
    if functions := [key for (key,) in expiring]:
        _add_hold_key(file, OLD_DAGS, functions)
    if file.execute("SELECT 1 FROM sqlite_master WHERE name = 'jobs'").fetchall():
        _migrate_uses(file)


def _migrate_uses(file: sqlite3.Connection) -> None:
    used = defaultdict[str, list[str]](list)
    for key, program_or_job in file.execute("SELECT key, program FROM uses"):
        used[program_or_job].append(key)
    file.execute("DROP TABLE uses")
    for statement in CREATE_USES:
        file.execute(statement)
    holders = [
        ("UPDATE jobs SET header = ? WHERE id = ?", id, id, program, header)
        for id, program, header in file.execute(f"SELECT id, program, header FROM jobs WHERE {_MAY_RUN}")
    ]
    holders += [
        ("UPDATE schedules SET header = ? WHERE name = ?", name, SCHEDULE + name, program, header)
        for name, program, header in file.execute("SELECT name, program, header FROM schedules")
    ]
    for program in used.keys() & {program for *_, program, _ in holders}:
        _add_hold_key(file, _key_of(program), used[program])
        file.execute("INSERT INTO expiries VALUES (?, 0)", (_key_of(program),))  # it stays while it is needed
    for update, name, holder, program, header in holders:
        keys = [*used.get(holder, ())]
        if program in used:
            keys.append(_key_of(program))
            needs = pb.CallHeader(needs=[_key_of(program)]).SerializeToString()
            file.execute(update, (header + needs, name))  # concatenated messages merge
        file.executemany("INSERT INTO uses VALUES (?, ?)", [(holder, key) for key in keys])


def _key_of(program: str) -> str:
    return f"{HOLDS}migrated/{program}"


def _add_hold_key(file: sqlite3.Connection, key: str, needs: Iterable[str]) -> None:
    value = LWW(1, HOLD_VALUE)
    file.execute("INSERT INTO parts VALUES (?, 0, ?, ?, NULL)", (key, value.type, value.serialize()))
    file.execute("INSERT INTO needs VALUES (?, ?)", (key, json.dumps(sorted(needs))))
