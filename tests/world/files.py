"""The files of the Ingress in memory, for worlds that need no real ones."""

from __future__ import annotations

import functools
import marshal
import sqlite3
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, ClassVar, cast

from ray_sched.core.calls.programs import Program
from ray_sched.core.jobs.rows import Commit, Row
from ray_sched.ingress.handler import Files
from ray_sched.ingress.job_file import JobFile
from ray_sched.kvs.history_table import CREATE_HISTORY

_NO_FOLDER = Path(__file__).with_name("no such folder")


def in_memory(journal: JournalInMemory | None = None, jobs: JobsInMemory | None = None) -> Files:
    files: Any = journal or JournalInMemory(), ProgramsInMemory(), jobs or JobsInMemory()
    return Files._make([*files, _NO_FOLDER / "start-paused"])


class JournalInMemory:
    """Has the methods of `StoreJournal` that a small table needs."""

    is_complete, is_behind, size = True, False, 0
    snapshot: Callable[[], Iterable[Any]]

    def __init__(self) -> None:
        self.written: list[bytes] = []

    def records(self) -> Iterable[Any]:
        return map(marshal.loads, self.written)

    def append(self, records: list[Any]) -> None:
        self.written.append(marshal.dumps(records))

    def rewrite(self) -> None:
        self.written = [*map(marshal.dumps, self.snapshot())]


class ProgramsInMemory(dict[int, Program]):
    def add(self, number: int, record: Program) -> None:
        self[number] = record

    def remove(self, number: int) -> None:
        self.pop(number, None)

    def all(self) -> dict[int, Program]:
        return self


class _Connection(sqlite3.Connection):
    def transaction(self) -> _Connection:
        self.execute("BEGIN")
        return self

    def __del__(self) -> None:
        self.close()

    def free_bytes(self) -> int:
        return 1 << 40


def _new_database() -> _Connection:
    return sqlite3.connect(":memory:", isolation_level=None, factory=_Connection, check_same_thread=False)


@functools.cache
def _with_tables() -> _Connection:
    """Return a database without rows. Copying it is faster than creating the tables."""
    connection: Any = _new_database()
    for statement in CREATE_HISTORY:  # the store creates this table
        connection.execute(statement)
    file = JobFile("", is_durable=False)
    file._connect = lambda: connection  # type: ignore[method-assign]
    file.open()
    return cast(_Connection, connection)


class JobsInMemory(JobFile):
    """The real `JobFile`, on a database in memory."""

    _connection: Any
    _spare: ClassVar[list[_Connection]] = []
    """Empty databases. Creating tables and compiling statements took a sixth of a simulated run."""

    def __init__(self) -> None:
        super().__init__("", is_durable=False)
        self.committed: dict[str, Row] = {}
        """The committed rows, by id. Those that have expired are still here."""
        self._format()

    def commit(self, changes: Commit) -> None:
        super().commit(changes)
        for id in changes.removed:
            self.committed.pop(id, None)
        self.committed.update({row.id: row for row in changes.rows})

    def discard(self) -> None:
        """Empty the database, and leave it to the next file."""
        connection, self._connection = self._connection, None
        self._connections.clear()
        for (name,) in connection.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall():
            if name != "job_counts":  # triggers set these rows to 0
                connection.execute(f"DELETE FROM {name}")
        self._spare.append(connection)

    def _format(self) -> None:
        if self._spare:
            self._connection = self._spare.pop()
            return
        self._connection = _new_database()
        _with_tables().backup(self._connection)

    def _connect(self) -> Any:
        self._connections[2:] = []  # each process opens it again
        return self._connection

    def is_used(self, key: str) -> bool:
        return self.is_open and bool(self._read("SELECT 1 FROM uses WHERE key = ?", key))

    def ids(self) -> list[str]:
        return [id for (id,) in self._read("SELECT id FROM jobs")]
