"""The folder of files that outlive a process belongs to its user alone."""

from __future__ import annotations

import os
import shutil
import stat
import subprocess
from pathlib import Path

import pytest

from ray_sched.core.calls.programs import Program
from ray_sched.errors import ConfigError
from ray_sched.journal.journal_file import Journal
from ray_sched.journal.record_file import PendingRecords
from ray_sched.journal.runtime_folder import runtime_folder


@pytest.mark.skipif(not shutil.which("systemd-tmpfiles"), reason="needs systemd-tmpfiles")
@pytest.mark.parametrize("was_removed", [False, True])
def test_systemd_removes_no_old_files_from_a_folder_in_use(tmp_path: Path, was_removed: bool) -> None:
    temporary, rules = tmp_path / "tmp", tmp_path / "rules.conf"
    if was_removed:
        runtime_folder(str(temporary / "ours")).rmdir()
    files = [runtime_folder(str(temporary / "ours")) / "programs" / "old", temporary / "other" / "old"]
    for file in files:
        file.parent.mkdir()
        file.touch()
    rules.write_text(f"e {temporary} - - - 0\n")
    subprocess.run(["systemd-tmpfiles", "--clean", str(rules)], check=True)
    assert [file.exists() for file in files] == [True, False]


def test_removed_records_are_written_again(tmp_path: Path) -> None:
    folder, program = runtime_folder(str(tmp_path / "ours")), Program._make(["a"] * len(Program._fields))
    file = PendingRecords(folder / "programs", Program)
    file.add(1, program)
    shutil.rmtree(folder)
    file.add(2, program)
    assert PendingRecords(folder / "programs", Program).all() == {1: program, 2: program}
    assert stat.S_IMODE(folder.stat().st_mode) == 0o700


def test_no_journal_is_written_to_a_folder_that_others_have_made(tmp_path: Path) -> None:
    folder = runtime_folder(str(tmp_path / "ours"))
    journal = Journal(folder / "journal")
    shutil.rmtree(folder)
    folder.mkdir()
    folder.chmod(0o777)
    with pytest.raises(OSError, match="is writable by other users"):
        journal.rewrite()
    assert not journal.is_complete and not [*folder.iterdir()]


def test_a_folder_of_another_user_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    mine = runtime_folder(str(tmp_path / "a" / "b"))
    assert stat.S_IMODE(mine.stat().st_mode) == 0o700
    owner = os.getuid()
    monkeypatch.setattr(os, "getuid", lambda: owner + 1)
    with pytest.raises(ConfigError, match="not a folder owned by this user"):
        runtime_folder(str(mine))


@pytest.mark.parametrize("mode", [0o720, 0o702])
def test_a_folder_that_others_may_write_to_is_refused(tmp_path: Path, mode: int) -> None:
    folder = tmp_path / "open"
    folder.mkdir()
    folder.chmod(mode)
    with pytest.raises(ConfigError, match="chmod go-w"):
        runtime_folder(str(folder))
    folder.chmod(0o755)
    assert runtime_folder(str(folder)) == folder


@pytest.mark.parametrize("name", ["relative", "/proc/none/here"])
def test_an_error_about_the_folder_names_its_setting(name: str) -> None:
    with pytest.raises(ConfigError, match=r"executor\.runtime_dir"):
        runtime_folder(name)
