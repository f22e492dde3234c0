"""The folder of files that outlive a process belongs to its user alone."""

from __future__ import annotations

import os
import stat
from pathlib import Path

import pytest

from ray_sched.errors import ConfigError
from ray_sched.journal.runtime_folder import runtime_folder


def test_a_folder_of_another_user_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    mine = runtime_folder(str(tmp_path / "a" / "b"))
    assert stat.S_IMODE(mine.stat().st_mode) == 0o700
    owner = os.getuid()
    monkeypatch.setattr(os, "getuid", lambda: owner + 1)
    with pytest.raises(ConfigError, match="not a folder of this user"):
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
