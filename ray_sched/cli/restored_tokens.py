"""Keeps call tokens revoked when a backup replaces a store. The two files may have any format."""

from __future__ import annotations

import os
import sqlite3
from contextlib import closing

from ray_sched.errors import BadMessageError
from ray_sched.kvs.lattices import LWW, SetLattice, parse_lattice
from ray_sched.kvs.sqlite_connections import read_only
from ray_sched.web.tokens import INDEX, RECORDS, REVOKED, CallToken, record_in

Row = tuple[str, int, int, bytes]


def keep_revoked(store: str, copy: str) -> str:
    """Remove the tokens from the copy of a backup that `store` knows as revoked. Return a note for the user.

    Raises sqlite3.OperationalError if the copy cannot be written.
    """
    with closing(sqlite3.connect(copy)) as connection, connection:
        connection.execute("PRAGMA journal_mode=OFF")  # a failed copy is deleted
        restored = _records(_rows(connection, RECORDS))
        try:
            with read_only(store, 5.0, without_log=not os.path.exists(f"{store}-wal")) as reader:
                marks = _rows(reader, REVOKED)
                revoked = _revoked(restored, marks, _records(_rows(reader, RECORDS)), _rows(reader, INDEX))
        except (sqlite3.Error, BadMessageError):  # it is lost or damaged
            warning = (
                f"Warning: the backup contains these call tokens: {', '.join(sorted(restored))}. There is "
                "no previous store that shows which were revoked after the backup. Revoke those again."
            )
            return warning if restored else ""
        # The marks also count when another backup is restored later.
        mark = LWW(0, b"1")
        marks += [
            (f"{REVOKED}{name}/{restored[name].id}", 0, mark.type, mark.serialize()) for name in revoked
        ]
        connection.executemany(
            "INSERT OR REPLACE INTO parts (key, part, type, payload) VALUES (?, ?, ?, ?)", marks
        )
        connection.executemany("DELETE FROM parts WHERE key = ?", [(RECORDS + name,) for name in revoked])
    return f"These call tokens stay revoked: {', '.join(revoked)}." if revoked else ""


def _revoked(
    restored: dict[str, CallToken], marks: list[Row], present: dict[str, CallToken], index: list[Row]
) -> list[str]:
    marked = {key.removeprefix(REVOKED) for key, *_ in marks}
    # Older versions wrote no marks. There, only a name without its token shows a revocation.
    sets = [parse_lattice(kind, payload) for _, _, kind, payload in index]
    used = {
        name.decode(errors="replace") for each in sets if isinstance(each, SetLattice) for name in each.values
    }
    unmarked = used - present.keys() - {mark.partition("/")[0] for mark in marked}
    return [
        name
        for name, token in sorted(restored.items())
        if f"{name}/{token.id}" in marked
        or name in unmarked
        or (name in present and present[name].created_at > token.created_at)
    ]


def _rows(connection: sqlite3.Connection, prefix: str) -> list[Row]:
    sql = "SELECT key, part, type, payload FROM parts WHERE key >= ? AND key < ?"
    return connection.execute(sql, (prefix, prefix + "\x7f")).fetchall()


def _records(rows: list[Row]) -> dict[str, CallToken]:
    lattices = [parse_lattice(kind, payload) for _, _, kind, payload in rows]
    records = [record_in(each.value) for each in lattices if isinstance(each, LWW)]
    return {each.name: each for each in records if each is not None}
