"""Which files of a program's packages travel with its functions."""

from __future__ import annotations

import logging
import os
from pathlib import Path

import pytest

from ray_sched.code import sources
from ray_sched.executor.code.program_modules import LoadedProgram, _warn_if_unsent
from ray_sched.serialization import own_modules
from tests.projects import write


@pytest.mark.parametrize("sizes", [[11_000_000], [6_000_000, 6_000_000]])
def test_weights_and_uploads_displace_neither_templates_nor_modules(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sizes: list[int]
) -> None:
    small = {"parcels/__init__.py", "parcels/de.mo", "parcels/media/upload", "parcels/utils/__init__.py"}
    weights = {f"parcels/weights{number}": size for number, size in enumerate(sizes)}
    write(tmp_path, [*small, *weights])
    for name, size in weights.items():
        os.truncate(tmp_path / name, size)
    os.mkfifo(tmp_path / "parcels/media/pipe")
    (tmp_path / "parcels/media/dangling").symlink_to("nothing")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(own_modules, "MOST_FILES", 4)
    files, _, left_out = sources._files_of_modules(["parcels"])
    assert files.keys() == small and left_out == [*weights]


def test_a_module_from_the_working_copy_gets_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    warned: list[str] = []
    logger = logging.getLogger(LoadedProgram.__module__)
    monkeypatch.setattr(logger, "warning", lambda text, top, place: warned.append(top))
    write(tmp_path, ["plugin.py"])
    files = sources.pack(sources.Manifest("", {}, [str(tmp_path)], ""), {})
    program = LoadedProgram(files, tmp_path / "runtime/programs/one", None)
    for top in "plugin", "json", "missing":
        _warn_if_unsent(top, program)
    assert warned == ["plugin"]


NESTED_IMPORTS = """
class A:
    async def f(self):
        async with x:
            import in_method.part
try:
    from in_try import y
except E:
    import in_except
else:
    from . import relative
finally:
    import in_finally
match x:
    case 1:
        for y in x:
            pass
        else:
            import in_case
"""


def test_imports_are_found_in_each_kind_of_statement(tmp_path: Path) -> None:
    (file := tmp_path / "nested.py").write_text(NESTED_IMPORTS)
    assert sources.imports_in(file) == {"in_method", "in_try", "in_except", "in_finally", "in_case"}


@pytest.mark.parametrize(
    "source",
    [
        b"import old.part as other , new.part",
        b"import old, \\\r\n  new",
        b"from \\\n new \\\n import old",
        b"from\tnew.old import(old)",
        b"import old;import new# old",
        b"if ': import old ':import new",
        b"import old # \\\nimport new",
        b"import old\r\fimport new",
        b"\xef\xbb\xbfimport new",
        b"# coding: latin-1\n'\xe9'; import new",
        "import \N{FULLWIDTH LATIN SMALL LETTER N}ew".encode(),
        b"'''\nimport quoted\n'''\nimport new",
    ],
)
def test_a_new_import_is_found_however_it_is_written(tmp_path: Path, source: bytes) -> None:
    (file := tmp_path / "module.py").write_bytes(source)
    assert sources.imports_in(file, known={"old"}) == {"new"}


def test_a_file_with_only_known_imports_is_not_parsed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (file := tmp_path / "module.py").write_text("import a.x as y, b\nfrom c.x import y, z\nfrom .x import y")
    monkeypatch.delattr(sources, "ast")
    assert not sources.imports_in(file, known={"a", "b", "c"})
