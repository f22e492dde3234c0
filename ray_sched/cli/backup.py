"""The commands `backup` and `restore`.

`ray-sched backup` takes a consistent snapshot of the store's file while the group runs. `ray-sched restore`
replaces a store with such a snapshot.
"""

from __future__ import annotations

import itertools
import os
import shutil
import sqlite3
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import click

from ray_sched.cli import group_status
from ray_sched.cluster.names import KVS
from ray_sched.config import Config
from ray_sched.errors import BadMessageError, KvsError, NotRunningError
from ray_sched.kvs.lattices import LWW, SetLattice, parse_lattice
from ray_sched.kvs.sqlite_connections import SUFFIXES, is_open, kept_closed, mark_as_copy, read_only
from ray_sched.kvs.store_file import RESERVE_BYTES, snapshot, sync_folder
from ray_sched.ray_access.running_groups import store_file
from ray_sched.web.tokens import INDEX, RECORDS, REVOKED, CallToken, record_in

Row = tuple[str, int, int, bytes]


def default_store(config: Config) -> str:
    """Return the file that `ray-sched up` uses without `--kvs-path`. Raises ConfigError."""
    return config.kvs.path or str(store_file(config.group_name, config.host))


def store_of(config: Config) -> str:
    """Return the file of a running group's store. Raises NotRunningError and KvsError."""
    try:
        with group_status.attached(config) as group:
            if KVS not in group.handles:
                raise KvsError(
                    f"the group on {config.host} uses an external Anna or has joined another group: run "
                    "this on the primary; with Anna, pass the jobs file as --kvs-path"
                )
            facts = group.ask("ready", {KVS: ()}, config.start_timeout_s)[KVS]
    except NotRunningError as error:
        default = default_store(config)
        example = f" {default}" if os.path.exists(default) else ""
        raise NotRunningError(
            f"{error}; or pass the store file of a stopped group as --kvs-path{example}"
        ) from None
    if "error" in facts:
        raise KvsError(f"the store did not report its file: {facts['error']}; pass it as --kvs-path")
    path: str = facts["path"]
    if not path:
        raise KvsError(
            f"the group on {config.host} has a temporary store, so there is no file to back up; start it "
            "with `ray-sched up`, without --temporary"
        )
    if not os.path.exists(f"{os.path.realpath(path)}-lock"):
        raise KvsError(
            f"the store file {path} is on {config.host}, not on this machine; run this command there"
        )
    return path


def write_backup(store: str, file: str) -> int:
    """Write `file` as a whole or not at all, and return its size in bytes. Raises KvsError."""
    source, target = (os.path.realpath(os.path.expanduser(path)) for path in (store, file))
    if not os.path.isfile(source):
        raise KvsError(f"there is no file {store}; specify the file that the group used as kvs.path")
    try:
        _check_target(source, target)
        if is_open(target):
            raise OSError("it is the store of another running group")
        with _copy_beside(source, target) as draft:
            os.replace(draft, target)
        return os.path.getsize(target)
    except (OSError, sqlite3.OperationalError) as error:
        raise KvsError(f"cannot write the backup {target}: {_reason(error)}; choose another file") from error


def restore_backup(file: str, store: str) -> str:
    """Replace a store by a copy of `file`, without the call tokens that it has revoked. Raises KvsError.

    Returns the name under which the previous store is saved with its log; "" if there was none.
    """
    source, target = (os.path.realpath(os.path.expanduser(path)) for path in (file, store))
    if not os.path.isfile(source):
        raise KvsError(f"there is no file {file}; specify a file written by `ray-sched backup`")
    try:
        _check_target(source, target)
        with _copy_beside(source, target) as draft, kept_closed(target):
            note = keep_revoked(target, draft)
            earlier = _link_aside(target)
            # After a kill between these steps, there is the earlier store, or a refusal, or the backup.
            Path(f"{target}-journal").unlink(missing_ok=True)
            os.replace(draft, target)
            for suffix in ("-shm", "-wal"):
                Path(target + suffix).unlink(missing_ok=True)
        if note:
            click.echo(note, err=True)
        return earlier
    except (OSError, sqlite3.OperationalError) as error:
        raise KvsError(f"cannot restore {target}: {_reason(error)}") from error


def _check_target(source: str, target: str) -> None:
    exists = os.path.exists(target)
    if target in (source + suffix for suffix in SUFFIXES) or (exists and os.path.samefile(source, target)):
        raise OSError("it is a file of the store itself")
    if exists and not os.path.isfile(target):
        raise OSError("it is a folder or a device")


@contextmanager
def _copy_beside(source: str, target: str) -> Iterator[str]:
    """Yield the path of a synced copy in the folder of `target`, for the block to rename."""
    folder, name = os.path.split(target)
    descriptor, draft = tempfile.mkstemp(prefix=f".{name[:50]}.", dir=folder)  # with mode 0600
    try:
        with snapshot(source) as reader:
            failure = _copy(reader, draft)
        if failure is not None:
            raise failure
        mark_as_copy(descriptor)
        os.fsync(descriptor)
        yield draft
    finally:
        os.close(descriptor)
        Path(draft).unlink(missing_ok=True)
    sync_folder(folder)


def _copy(reader: sqlite3.Connection, draft: str) -> Exception | None:
    """Copy a store to the path `draft`. Return the write error, or None.

    The error is not raised, because `snapshot` would report it as an error of the source.
    """
    size: int = reader.execute(
        "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size"
    ).fetchone()[0]
    # The store may be on the same disk, and refuses writes without its reserve.
    needed, free = size + 2 * RESERVE_BYTES, shutil.disk_usage(os.path.dirname(draft)).free
    if needed > free:
        return OSError(f"it needs {needed / 1e6:.0f} MB, and its disk has {free / 1e6:.0f} MB free")
    try:
        with closing(sqlite3.connect(draft)) as copy:
            copy.execute("PRAGMA journal_mode=OFF")
            reader.backup(copy)
    except sqlite3.OperationalError as error:
        return error
    return None


def _link_aside(store: str) -> str:
    """Give a store and its log a second name, under which SQLite opens them together."""
    suffixes = ("", "-wal", "-journal")
    names = (f"{store}.before-restore-{number}" for number in itertools.count(1))
    aside = next(name for name in names if not any(os.path.lexists(name + each) for each in suffixes))
    found = [suffix for suffix in suffixes if os.path.exists(store + suffix)]
    for suffix in found:
        os.link(store + suffix, aside + suffix)
    return aside + found[0] if found else ""


def _reason(error: Exception) -> str:
    return getattr(error, "strerror", None) or str(error)


def keep_revoked(store: str, copy: str) -> str:
    """Remove the tokens from the copy of a backup that `store` knows as revoked. Return a note for the user.

    The two files may have any format. Raises sqlite3.OperationalError if the copy cannot be written.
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
