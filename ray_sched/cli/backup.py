"""`ray-sched backup`: copies one state of the store's file, in this process, while the group goes on."""

from __future__ import annotations

import os
import shutil
import sqlite3
import tempfile
from contextlib import closing, suppress

from ray_sched.cli import group_status
from ray_sched.config import Config
from ray_sched.errors import KvsError, NotRunningError
from ray_sched.kvs.shared_file import SUFFIXES, is_open, mark_as_copy
from ray_sched.kvs.store_file import RESERVE_BYTES, snapshot


def store_of(config: Config) -> str:
    """Return the file of a running group's store. Raises NotRunningError and KvsError."""
    try:
        with group_status.attached(config) as group:
            from ray_sched.cluster.names import KVS  # it imports Ray, which must see the token first

            if KVS not in group.handles:
                raise KvsError(f"the group on {config.host} uses an Anna, and has no file to back up")
            facts = group.ask("ready", {KVS: ()}, config.start_timeout_s)[KVS]
    except NotRunningError as error:
        raise NotRunningError(f"{error}; or name the file of a stopped group with --kvs-path") from None
    if "error" in facts:
        raise KvsError(f"the store did not name its file: {facts['error']}; name it with --kvs-path")
    path: str = facts["path"]
    if not path:
        raise KvsError(
            f"the group on {config.host} has no kvs.path, and so no file to back up; start it with: "
            "ray-sched up --kvs-path FILE"
        )
    if not os.path.exists(f"{os.path.realpath(path)}-lock"):
        raise KvsError(f"the store has {path} open on {config.host}, not here; run this command there")
    return path


def write_backup(store: str, file: str) -> int:
    """Write `file` as a whole or not at all, and return its size in bytes. Raises KvsError."""
    source, target = (os.path.realpath(os.path.expanduser(path)) for path in (store, file))
    if not os.path.isfile(source):
        raise KvsError(f"there is no file {store}; name the file that the group had as kvs.path")
    try:
        _check_target(source, target)
    except OSError as error:
        raise _not_written(target, error.strerror) from error
    with snapshot(source) as reader:
        try:
            return _copy(reader, target)
        except (OSError, sqlite3.OperationalError) as error:
            raise _not_written(target, getattr(error, "strerror", error)) from error


def _check_target(source: str, target: str) -> None:
    exists = os.path.exists(target)
    if target in (source + suffix for suffix in SUFFIXES) or (exists and os.path.samefile(source, target)):
        raise _not_written(target, "it is a file of the store itself")
    if exists and not os.path.isfile(target):
        raise _not_written(target, "it is a folder or a device")
    if is_open(target):
        raise _not_written(target, "it is the store of another running group")


def _copy(reader: sqlite3.Connection, target: str) -> int:
    folder, name = os.path.split(target)
    size: int = reader.execute(
        "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size"
    ).fetchone()[0]
    # The store may be on the same disk, and refuses writes without its reserve.
    needed, free = size + 2 * RESERVE_BYTES, shutil.disk_usage(folder).free
    if needed > free:
        raise _not_written(
            target, f"it needs {needed / 1e6:.0f} MB, and its disk has {free / 1e6:.0f} MB free"
        )
    descriptor, draft = tempfile.mkstemp(prefix=f".{name[:50]}.", dir=folder)  # with mode 0600
    try:
        with closing(sqlite3.connect(draft)) as copy:
            copy.execute("PRAGMA journal_mode=OFF")
            reader.backup(copy)
        mark_as_copy(descriptor)
        os.fsync(descriptor)
        os.replace(draft, target)
    finally:
        os.close(descriptor)
        with suppress(FileNotFoundError):
            os.unlink(draft)
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
    return size


def _not_written(target: str, reason: object) -> KvsError:
    return KvsError(f"cannot write the backup {target}: {reason}; name another file")
