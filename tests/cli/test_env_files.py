"""The files of `ray-sched deploy --env-file`."""

from __future__ import annotations

from pathlib import Path

import click
import pytest

from ray_sched.cli.apps import variables_in


def test_values_may_have_quotes_and_comments(tmp_path: Path) -> None:
    lines = ["# all", "", "A=a=b#c # note", "export B = 'x #\\n' # note", r'C="1\n\"2\""', "D=", "E= # note"]
    (tmp_path / "env").write_text("\n".join(lines))
    assert variables_in(tmp_path / "env") == {"A": "a=b#c", "B": "x #\\n", "C": '1\n"2"', "D": "", "E": ""}


def test_values_may_have_several_lines_and_name_other_variables(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OF_SHELL", "db")
    (tmp_path / "env").write_text('KEY="one\ntwo"\nPORT=1\nNO_VALUE\nURL=${OF_SHELL}:${PORT}/${UNSET:-shop}')
    assert variables_in(tmp_path / "env") == {"KEY": "one\ntwo", "PORT": "1", "URL": "db:1/shop"}


@pytest.mark.parametrize("line_end", ["\r\n", " \t\n", "\n\n", " \r\n\r\n"])
def test_a_file_is_read_as_people_save_it(tmp_path: Path, line_end: str) -> None:
    lines = ["A=1", "export B='x '", 'C="${A}"', "D=", ""]
    (tmp_path / "env").write_bytes(line_end.join(lines).encode("utf-8-sig"))
    assert variables_in(tmp_path / "env") == {"A": "1", "B": "x ", "C": "1", "D": ""}


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "cp1252"])
def test_another_encoding_is_named(tmp_path: Path, encoding: str) -> None:
    (tmp_path / "env").write_text("A=1" if encoding == "utf-16-le" else "A=ä", encoding)
    with pytest.raises(click.UsageError, match="is not valid UTF-8"):
        variables_in(tmp_path / "env")


@pytest.mark.parametrize("line", ["a secret", 'A="secret'])
def test_an_error_names_the_line_without_showing_it(tmp_path: Path, line: str) -> None:
    (tmp_path / "env").write_text(f"A=1\n\n{line}")
    with pytest.raises(click.UsageError, match="line 3: expected NAME=VALUE") as raised:
        variables_in(tmp_path / "env")
    assert "secret" not in str(raised.value).replace(str(tmp_path), "")


def test_a_file_may_use_and_override_the_variables_of_earlier_files(tmp_path: Path) -> None:
    (tmp_path / "first").write_text("H=db\nPORT=1\nKEPT=yes # no line end")
    (tmp_path / "second").write_text("PORT=2\nURL=${H}:${PORT}\nKEPT")
    found = variables_in(tmp_path / "first", tmp_path / "second")
    assert found == {"H": "db", "PORT": "2", "KEPT": "yes", "URL": "db:2"}
