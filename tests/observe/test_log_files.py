"""Reading the files with the output of a group's processes."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from ray_sched.observe import log_files


def texts(lines: list[log_files.Line]) -> list[str]:
    return [text for _, text in lines]


def test_the_latest_prints_are_not_hidden_behind_older_log_lines(tmp_path: Path) -> None:
    log, prints = tmp_path / "worker-1.err", tmp_path / "worker-2.out"
    log.write_text(':job_id:01\ntime=2001-01-01T00:00:00.000Z old\n{"time": "2003-01-01T00:00:00.000Z"}\n')
    prints.write_text(":actor_name:Executor\nprinted\n")
    os.utime(prints, (0, 1_010_000_000))  # in 2002
    lines, _ = log_files.read([prints, log], {}, 2)
    assert texts(lines) == ["printed", '{"time": "2003-01-01T00:00:00.000Z"}']


@pytest.mark.parametrize("last", [0, 1, 7, 99, 100, 500])
def test_only_the_end_of_a_long_file_is_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, last: int
) -> None:
    monkeypatch.setattr(log_files, "BLOCK_BYTES", 32)
    written, file = [f"line {number}" for number in range(100)], tmp_path / "worker-1.out"
    file.write_text("".join(f"{line}\n:task_name:x\n" for line in written))
    lines, offsets = log_files.read([file], {}, last)
    assert texts(lines) == written[max(0, 100 - last) :]
    assert offsets == {file.name: file.stat().st_size}


def test_following_returns_whole_lines_once_and_survives_a_rotation(tmp_path: Path) -> None:
    file, offsets = tmp_path / "worker-1.out", log_files.Offsets()
    for content, new in ("one\ntw", ["one"]), ("one\ntwo\n", ["two"]), ("one\ntwo\n", []), ("3\n", ["3"]):
        file.write_text(content)
        lines, offsets = log_files.read([file, tmp_path / "removed"], offsets, None)
        assert texts(lines) == new
