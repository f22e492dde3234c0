"""`ray-sched backup` and `restore` with the files of stores; `test_stopping` has a running group."""

from __future__ import annotations

import os
import shutil
import sqlite3
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from click.testing import CliRunner

from ray_sched.cli import backup, group_status
from ray_sched.cli.backup import restore_backup, write_backup
from ray_sched.cli.main import main
from ray_sched.errors import KvsError
from ray_sched.kvs.lattices import LWW
from ray_sched.kvs.store import Store
from ray_sched.kvs.store_file import open_shared
from ray_sched.web import tokens
from tests.kvs.store_files import FILES, assert_refused, beside, keys, killed, use
from tests.namespaces import CONTAINER


@pytest.fixture
def path(tmp_path: Path) -> Path:
    with closing(Store(str(tmp_path / "store.db"))) as store:
        store.put("first", LWW(1, b"v"))
    return tmp_path / "store.db"


def error(*args: object, command: str = "backup") -> str:
    result = CliRunner().invoke(main, [command, *map(str, args)])
    assert (result.exit_code, len(result.stderr.splitlines())) == (1, 1), result.output
    return result.stderr


def test_a_backup_is_one_state_of_both_writers(path: Path) -> None:
    copy, done = path.with_name("copy"), threading.Event()

    def write() -> None:
        number = 0
        while not done.is_set():
            store.put(str(number := number + 1), LWW(1, bytes(3000)))
            use(jobs, str(number))

    with (
        closing(Store(str(path))) as store,
        closing(open_shared(str(path), scratch=True)) as jobs,
        ThreadPoolExecutor() as pool,
    ):
        use(jobs, "first")
        writing = pool.submit(write)
        try:
            for _ in range(5):
                assert write_backup(str(path), str(copy)) == copy.stat().st_size
                assert (copy.stat().st_mode & 0o777, beside(copy)) == (0o600, [])
                with closing(sqlite3.connect(copy)) as reader:
                    assert reader.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
                    used = {key for (key,) in reader.execute("SELECT key FROM uses")}
                stored = keys(copy)
                assert used <= stored and len(stored - used) <= 1
        finally:
            done.set()
        writing.result()
    assert sorted(file.name for file in path.parent.iterdir()) == ["copy", "store.db"]


def test_a_backup_of_a_killed_group_has_what_is_in_the_log(path: Path) -> None:
    with closing(Store(str(path))) as store:
        store.put("second", LWW(1, b"v"))
        left = killed(path)
    copy = path.with_name("copy")
    result = CliRunner().invoke(main, ["backup", str(copy), "--kvs-path", str(left)])
    assert result.exit_code == 0, result.output
    assert keys(copy) == keys(left) == {"first", "second"}


def backup_and_killed_store(path: Path) -> tuple[Path, Path]:
    copy = path.with_name("copy")
    with closing(Store(str(path))) as store:
        write_backup(str(path), str(copy))
        store.put("by mistake", LWW(1, b"v"))
        return copy, killed(path)


def test_a_backup_that_is_put_back_does_not_get_the_later_log(path: Path) -> None:
    copy, left = backup_and_killed_store(path)
    shutil.copy(copy, left)
    assert_refused(left)
    restore_backup(str(copy), str(left))
    assert (keys(left), beside(left)) == ({"first"}, [])


def test_restore_keeps_the_backup_and_the_earlier_store(path: Path) -> None:
    copy, left = backup_and_killed_store(path)
    content = copy.read_bytes()
    for number, earlier in ((1, {"first", "by mistake"}), (2, {"first"})):
        result = CliRunner().invoke(main, ["restore", str(copy), "--kvs-path", str(left)])
        aside = Path(f"{left}.before-restore-{number}")
        assert result.exit_code == 0 and str(aside) in result.output, result.output
        assert (keys(left), keys(aside), copy.read_bytes()) == ({"first"}, earlier, content)
    assert restore_backup(str(copy), str(path.with_name("new"))) == ""
    assert keys(path.with_name("new")) == {"first"}


def test_a_backup_is_restored_from_a_read_only_folder(path: Path) -> None:
    if subprocess.run([*CONTAINER, "true"], check=False).returncode:
        pytest.skip("this system does not let its users have namespaces")
    (folder := path.with_name("backups")).mkdir()
    write_backup(str(path), str(folder / "copy"))
    mount = f'mount --bind -o ro {folder} {folder}; exec "$@"'
    restore = f"import {backup.__name__} as b; b.restore_backup('{folder}/copy', '{path}.new')"
    subprocess.run([*CONTAINER, "sh", "-ec", mount, "sh", sys.executable, "-c", restore], check=True)
    assert keys(Path(f"{path}.new")) == {"first"}


def test_a_restore_that_is_killed_gives_no_mixture(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def replace_and_die(source: str, target: str) -> None:
        os.rename(source, target)
        raise SystemExit

    copy, left = backup_and_killed_store(path)
    with monkeypatch.context() as patch, pytest.raises(SystemExit):
        patch.setattr(os, "replace", replace_and_die)
        restore_backup(str(copy), str(left))
    assert_refused(left)
    restore_backup(str(copy), str(left))
    assert (keys(left), keys(Path(f"{left}.before-restore-1"))) == ({"first"}, {"first", "by mistake"})


@pytest.mark.parametrize(
    ("source", "target", "message"),
    [
        ("store.db", "running", "stop it first"),
        ("store.db", "store.db", "a file of the store itself"),
        ("store.db", ".", "it is a folder"),
        ("store.db", "missing/store.db", "No such file or directory"),
        ("missing", "store.db", "there is no file"),
        ("text", "store.db", "is not a store of ray-sched"),
    ],
)
def test_restore_refuses_wrong_files(path: Path, source: str, target: str, message: str) -> None:
    folder = path.parent
    (folder / "text").write_text("This is not a database. " * 100)
    with closing(Store(str(folder / "running"))):
        before = set(folder.iterdir())
        assert message in error(folder / source, "--kvs-path", folder / target, command="restore")
        assert set(folder.iterdir()) == before
    assert keys(path) == {"first"}


@pytest.mark.parametrize("file", FILES, ids=lambda file: file.stem)
def test_a_backup_converts_neither_file(tmp_path: Path, file: Path) -> None:
    path, copy = Path(shutil.copy(file, tmp_path)), tmp_path / "copy"
    write_backup(str(path), str(copy))
    assert (path.read_bytes(), beside(path)) == (file.read_bytes(), [])
    assert copy.read_bytes()[100:] == file.read_bytes()[100:]
    assert keys(copy) == keys(path)


@pytest.mark.parametrize(
    ("source", "target", "message"),
    [
        ("store.db", "store.db", "a file of the store itself"),
        ("store.db", "link", "a file of the store itself"),
        ("store.db", "store.db-wal", "a file of the store itself"),
        ("store.db", "other", "the store of another running group"),
        ("store.db", ".", "it is a folder"),
        ("store.db", "missing/copy", "No such file or directory"),
        ("missing", "copy", "there is no file"),
        ("text", "copy", "is not a store of ray-sched"),
    ],
)
def test_wrong_files_are_refused(path: Path, source: str, target: str, message: str) -> None:
    folder = path.parent
    (folder / "link").symlink_to(path)
    (folder / "text").write_text("This is not a database. " * 100)
    with closing(Store(str(folder / "other"))):
        before = set(folder.iterdir())
        assert message in error(folder / target, "--kvs-path", folder / source)
        assert set(folder.iterdir()) == before


def test_a_backup_that_fails_leaves_the_one_before(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(file: int) -> None:
        raise OSError(28, "No space left on device")

    copy = path.with_name("copy")
    copy.write_text("the one before")
    monkeypatch.setattr(backup, "mark_as_copy", fail)
    with pytest.raises(KvsError, match=r"cannot write the backup .*: No space left"):
        write_backup(str(path), str(copy))
    monkeypatch.setattr(shutil, "disk_usage", lambda folder: SimpleNamespace(free=2_000_000))
    assert "it needs 8 MB, and its disk has 2 MB free" in error(copy, "--kvs-path", path)
    assert copy.read_text() == "the one before"
    assert set(path.parent.iterdir()) == {path, copy}


@pytest.mark.parametrize(
    ("answers", "message"),
    [
        ({}, "uses an external Anna"),
        ({"kvs": {"path": ""}}, "has a temporary store"),
        ({"kvs": {"path": "/on/another/machine"}}, "run this command there"),
        ({"kvs": {"error": "not answering"}}, "pass it as --kvs-path"),
    ],
)
def test_a_group_without_a_file_here_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, answers: dict[str, object], message: str
) -> None:
    group = SimpleNamespace(handles=answers, ask=lambda *_: answers)
    monkeypatch.setattr(group_status, "attached", lambda config: nullcontext(group))
    assert message in error(tmp_path / "copy")


@contextmanager
def token_store(path: Path) -> Iterator[Any]:
    """Yield a store with the methods of the client that the commands for tokens use."""
    with closing(Store(str(path))) as store:
        yield SimpleNamespace(
            get=store.get,
            put=store.put,
            remove=store.remove,
            get_bytes=lambda key: getattr(store.get(key), "value", None),
            put_bytes=lambda key, value: store.put(key, LWW(1, value)),
        )


def test_a_restore_does_not_bring_back_revoked_tokens(path: Path) -> None:
    def restored(copy: str, store: Path = path) -> tuple[list[str], str]:
        result = CliRunner().invoke(main, ["restore", str(path.with_name(copy)), "--kvs-path", str(store)])
        assert result.exit_code == 0, result.output
        with token_store(store) as kvs:
            return [each.name for each in tokens.all_tokens(kvs)], result.stderr

    for day, names in ("monday", ["kept", "leaked", "renewed", "unmarked"]), ("tuesday", ["late"]):
        with token_store(path) as kvs:
            for name in names:
                tokens.new_token(kvs, name, ["f"])
        write_backup(str(path), str(path.with_name(day)))
    with token_store(path) as kvs:
        for name in "leaked", "renewed", "late":
            tokens.revoke_token(kvs, name)
        tokens.new_token(kvs, "renewed", ["f"])
        kvs.remove(tokens.RECORDS + "unmarked")  # as older versions revoke
    assert restored("monday") == (["kept"], "These call tokens stay revoked: leaked, renewed, unmarked.\n")
    assert restored("tuesday")[0] == ["kept"]

    names, warning = restored("monday", path.with_name("on another machine"))
    assert (
        len(names) == 4 and "kept, leaked, renewed, unmarked" in warning and "Revoke those again" in warning
    )
    with token_store(fresh := path.with_name("fresh")):
        pass
    assert restored("monday", fresh)[0] == names
