"""Reading a requirements file. `tests/cluster/test_app_environments.py` installs the lines with pip."""

from __future__ import annotations

import codecs
import itertools
import json
import logging
import shutil
import subprocess
import sys
from importlib import metadata
from pathlib import Path

import pytest

from ray_sched.errors import InvalidArgumentError
from ray_sched.releases.requirements import package_names, read_requirements


def lines_of(folder: Path, content: str | bytes) -> list[str]:
    (folder / "all.txt").write_bytes(content.encode() if isinstance(content, str) else content)
    return read_requirements(folder / "all.txt")


@pytest.mark.parametrize(
    "include",
    ["-r more/base.txt", "-rmore/base.txt", "--requirem='more/base.txt'", "-r file://${HERE}/more/base.txt"],
)
def test_a_file_becomes_lines_that_need_no_other_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, include: str
) -> None:
    monkeypatch.setenv("HERE", str(tmp_path))
    (tmp_path / "more").mkdir()
    (tmp_path / "more/base.txt").write_text("--requirement=../all.txt\nb")
    lines = lines_of(tmp_path, f"# top\na==1 \\\n    --hash=sha256:0  # why\n\n{include}\n")
    assert lines == ["a==1 --hash=sha256:0", "b"]


@pytest.mark.parametrize(
    "line",
    [
        "zope.interface",
        "a[b] (>=1) ; sys_platform == 'linux'",
        "b @ https://host/b.whl#sha256=1",
        "git+https://host/c@main",
        "git+ssh://me@host/c",
        "-e git+https://host/c#egg=c",
        "-e /shared/c",
        "${WHEELS}/a-1-py3-none-any.whl",
        "-f '/my  wheels'",
        "-f file:///wheels",
        "-i https://me:${TOKEN}@host:8/a",
        "-i https://${TOKEN}@host/a",
        "-i https://${TOKEN}:x-oauth-basic@host/a",
        "-i https://oauth2accesstoken@host/a",
        "-c https://host/constraints.txt",
        "-c /shared/constraints.txt",
        "-r https://host/all.txt",
        "--only-binary :all:",
        "ray-tools==1",
        "https://host/ray-3d-1.0.tar.gz",
        "git+https://host/ray.git#subdirectory=tools",
        "ray[serve]",
    ],
)
def test_lines_that_work_on_another_machine_are_kept(tmp_path: Path, line: str) -> None:
    assert lines_of(tmp_path, line) == [line]


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("--find-links wheelhouse", "line 2: a relative path"),
        ("-fwheelhouse", "line 2: a relative path"),
        ("--no-index --find=wheelhouse", "line 2: a relative path"),
        ("--extra-index-url simple", "line 2: a relative path"),
        ("vendor/a-1-py3-none-any.whl", "line 2: a relative path"),
        ("a-1.tar.gz", "line 2: a relative path"),
        ("a @ file:vendor/a", "line 2: a relative path"),
        ("../library", "line 2: a relative path"),
        ("-i https://me:secret@host/simple", "line 2: Ray would log the password"),
        ("-i https://${USER}:secret@host/simple", "line 2: Ray would log the password"),
        ("-i https://secret@host/simple", "line 2: Ray would log the password or token"),
        ("a @ git+https://secret:x-oauth-basic@host/a@main", "line 2: Ray would log the password or token"),
        ("-c pins.txt", "line 2: constraints"),
        ("-r missing.txt", "missing.txt cannot be read"),
    ],
)
def test_lines_that_cannot_work_on_another_machine_are_refused(tmp_path: Path, line: str, words: str) -> None:
    with pytest.raises(InvalidArgumentError, match=words) as raised:
        lines_of(tmp_path, f"a\n{line}")
    assert "secret" not in str(raised.value).removeprefix(str(tmp_path))


@pytest.mark.parametrize(
    ("line", "kept"),
    [
        ("ray==2.53.0", []),
        ("Ray >= 2 ; python_version < '3.11'", []),
        ("ray[default]==2.53.0 --hash=sha256:0", []),
        ("ray[serve]==2.53.0;os_name=='posix'", ["ray[serve] ; os_name=='posix'"]),
        ("https://host/ray-3.0.0.dev0-cp311-cp311-manylinux2014_x86_64.whl", []),
        ("ray_sched[django]~=0.6", ["ray-sched[django]"]),
        ("ray-sched @ file:///home/me/dist/ray_sched-0.6.0-py3-none-any.whl#sha256=0", []),
        ("-e git+https://host/fork@1234#egg=ray_sched", []),
        ("git+https://host/ray_sched.git@feature/a", []),
        ("-e /home/me/ray_sched", []),
        ("vendor/ray_sched-0.6.0-py3-none-any.whl", []),
        ("-e .", []),
        (".[web]", []),
        ("--editable=./packages/library", []),
    ],
)
def test_the_groups_packages_and_the_project_are_left_out_with_one_message(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, line: str, kept: list[str]
) -> None:
    with caplog.at_level(logging.INFO, "ray_sched.releases.requirements"):
        assert lines_of(tmp_path, f"a\n{line}") == ["a", *kept]
    (message,) = caplog.messages
    assert message.startswith("Left out of the requirements: ")


@pytest.mark.parametrize("line", ["file://{}/clone2", "-e {}/clone2", "./clone2"])
def test_a_clone_of_ray_sched_is_left_out_under_any_name(tmp_path: Path, line: str) -> None:
    (tmp_path / "clone2").mkdir()
    shutil.copy(Path(__file__).parents[2] / "pyproject.toml", tmp_path / "clone2")
    (tmp_path / "all.txt").write_text(f"{line.format(tmp_path)}\n    # via shop\na")
    assert read_requirements(tmp_path / "all.txt", tmp_path) == ["a"]


@pytest.mark.parametrize("line", ["-c {}/a-1-py3-none-any.whl", "{}/a-1-py3-none-any.whl", "-f {}"])
def test_a_changed_file_changes_the_requirements(tmp_path: Path, line: str) -> None:
    (tmp_path / "files").mkdir()
    file, line = tmp_path / "files/a-1-py3-none-any.whl", line.format(tmp_path / "files")
    file.write_text("old")
    before = lines_of(tmp_path, line)
    assert lines_of(tmp_path, line) == before and package_names(before) == package_names([line])
    file.write_text("newer")
    assert lines_of(tmp_path, line) != before


@pytest.mark.parametrize("line", ["-c https://host/pins.txt", "/elsewhere/a-1-py3-none-any.whl", "{}"])
def test_a_file_whose_changes_cannot_be_seen_gets_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, line: str
) -> None:
    lines_of(tmp_path, f"a\n{line.format(tmp_path)}")
    assert "line 2: a deployment cannot see changes" in caplog.text


def test_the_names_of_packages_have_no_part_of_a_url() -> None:
    lines = [
        "-i https://a@host",
        "B_c==1",
        "https://a@host/d-1.zip?key=a",
        "git+https://a@host/e.git@v1",
        "ray",
    ]
    assert package_names(lines) == ["b-c", "d", "e"]


TEXT = """\
# for the café \\
a==1 \\
    --hash=sha256:0 \\
    # via b
b ; os_name != 'é'  # swallows the next line \\
c
d\\
==2 \\"""
LINES = ["a==1 --hash=sha256:0", "b ; os_name != 'é'", "d==2"]
ENDINGS = ["\r\n", *"\n\r\v\f\x1c\x1d\x1e\x85\u2028\u2029"]
ENCODINGS = {
    "utf-8": b"",
    "utf-8-sig": b"",
    "utf-16-le": codecs.BOM_UTF16_LE,  # PowerShell's `>`
    "utf-16-be": codecs.BOM_UTF16_BE,
    "utf-32-le": codecs.BOM_UTF32_LE,
    "utf-32-be": codecs.BOM_UTF32_BE,
    "latin-1": b"# -*- coding: latin-1 -*-\n",
    "cp850": b"#\r\n# coding=cp850\r\n",
}


READ_BY_PIP = """
import json, sys
from pip._internal.req.req_file import get_file_content, preprocess

texts = [get_file_content(file, None)[1] for file in sys.argv[1:]]
print(json.dumps([[" ".join(line.split()) for _, line in preprocess(text)] for text in texts]))
"""


@pytest.fixture
def encoded(tmp_path: Path) -> list[Path]:
    """`TEXT` in each encoding, with each line ending that this can encode."""
    files = []
    for (encoding, start), ending in itertools.product(ENCODINGS.items(), ENDINGS):
        if ending.encode(encoding, "ignore"):
            files.append(tmp_path / f"{encoding}-{ending.encode().hex()}.txt")
            files[-1].write_bytes(start + TEXT.replace("\n", ending).encode(encoding))
    return files


def test_every_encoding_and_line_ending_gives_the_same_release(encoded: list[Path]) -> None:
    assert [file.name for file in encoded if read_requirements(file) != LINES] == []


def test_pip_reads_the_same_lines(encoded: list[Path]) -> None:
    versions = [f"pip=={each.version}" for each in metadata.distributions(name="pip")]
    if not {*versions} & {*(Path(__file__).parents[2] / "requirements/dev.txt").read_text().split()}:
        pytest.skip("pip's parser is private, so this needs the version of the lock file")
    output = subprocess.check_output([sys.executable, "-c", READ_BY_PIP, *encoded])
    assert json.loads(output) == [LINES] * len(encoded)


def test_the_locale_decodes_what_is_not_utf_8(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("locale.getpreferredencoding", lambda do_setlocale: "cp1252")
    assert lines_of(tmp_path, "a  # café".encode("cp1252")) == ["a"]


@pytest.mark.parametrize("line_end", ["\n", "\r\n", " \t\n", " \r\n"])
def test_hashes_stay_with_their_requirement(tmp_path: Path, line_end: str) -> None:
    file, lines = tmp_path / "requirements.txt", ["", "a==1 \\", "  --hash=sha256:12", "", "b", ""]
    file.write_bytes(line_end.join(lines).encode("utf-8-sig"))
    assert read_requirements(file) == ["a==1 --hash=sha256:12", "b"]
    file.write_bytes((line_end * 2).join(lines).encode())
    with pytest.raises(InvalidArgumentError, match="line 5: --hash belongs to no requirement"):
        read_requirements(file)


@pytest.mark.parametrize("content", [b"# coding: unknown\na", b"\xff\xfea", "a".encode("utf-16-le")])
def test_a_file_that_cannot_be_decoded_is_refused(tmp_path: Path, content: bytes) -> None:
    with pytest.raises(InvalidArgumentError, match="save it as UTF-8"):
        lines_of(tmp_path, content)
