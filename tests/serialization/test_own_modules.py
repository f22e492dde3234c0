"""Which modules are the program's own is told by where they are."""

from __future__ import annotations

from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path

import click
import pytest

from ray_sched.serialization.own_modules import is_installed


@pytest.mark.parametrize(
    ("files", "place", "expected"),
    [
        (["helper.py"], "helper.py", False),
        (["shop/__init__.py", "shop/prices.py"], "shop", False),
        (["folder/prices.py"], "folder", False),
        (["lib/python3.11/site-packages/pandas/__init__.py"], "lib/python3.11/site-packages/pandas", True),
        (["dist-packages/apt.py"], "dist-packages/apt.py", True),
        (["fast/__init__.py", "fast/core" + EXTENSION_SUFFIXES[0]], "fast", True),
        (["fast" + EXTENSION_SUFFIXES[0]], "fast" + EXTENSION_SUFFIXES[0], True),
        (["shop/__init__.py", "shop/.venv/lib/fast" + EXTENSION_SUFFIXES[0]], "shop", False),
        (["shop/__init__.py", "shop/env/pyvenv.cfg", "shop/env/a" + EXTENSION_SUFFIXES[0]], "shop", False),
        ([], "archive.zip/shop", True),
    ],
)
def test_place(files: list[str], place: str, expected: bool, tmp_path: Path) -> None:
    for file in files:
        (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / file).touch()
    assert is_installed(tmp_path / place) is expected


def test_packages_that_were_installed_into_any_folder(tmp_path: Path) -> None:
    """As `pip install --target` does."""
    for name in ("shop", "own"):
        (tmp_path / name).mkdir()
    record = tmp_path / "shop-1.0.dist-info" / "RECORD"
    record.parent.mkdir()
    record.write_text("shop/__init__.py,sha256=abc,10\nshop-1.0.dist-info/RECORD,,\n")
    assert is_installed(tmp_path / "shop")
    assert not is_installed(tmp_path / "own")


def test_packages_of_this_environment() -> None:
    assert is_installed(Path(click.__file__).parent)
