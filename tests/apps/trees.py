"""Random project trees, and what a release of them must show."""

from __future__ import annotations

import importlib.util
import os
import random
import shutil
from pathlib import Path
from typing import Any

from ray_sched.releases.release_files import PIECE_BYTES

EXTENSION = Path(importlib.util.find_spec("_lsprof").origin)
"""A compiled module that needs no compiler."""
ROUTES = (
    "package",
    "namespace",
    "sys.path",
    "resolved",
    "link",
    "outside",
    "ignored",
    "file",
    "finder",
    "zip",
)
"""The ways in which a project finds a module."""

PROBE = (Path(__file__).with_name("scripts") / "probe.py").read_text()


class Tree:
    """A project in `parent/project`. Each version has the same random layout, and other content."""

    def __init__(self, parent: Path, seed: int) -> None:
        self.folder = parent / "project"
        self._seed = seed

    def write(self, version: int) -> None:
        self._version, self._rng = version, random.Random(self._seed)
        self.modules: list[tuple[str, str, str]] = []
        """The arguments of the probe's `load`."""
        self.homes: list[Path] = []
        """The folder of each module."""
        self.compiled: list[str] = []
        self.travelling: set[Path] = set()
        self.left_out: set[Path] = set()
        self._file(self.folder / "probe.py", PROBE)
        self._file(self.folder / ".gitignore", "*.pem\nlocal_*\nuploads/\n*.so")
        for number, route in enumerate(self._rng.sample(ROUTES * 2, 2 * len(ROUTES))):
            self._module(route, f"m{number}")

    def _file(self, path: Path, content: str | bytes, *, travels: bool = True) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.unlink(missing_ok=True)
        path.write_bytes(content.encode() if isinstance(content, str) else content)
        (self.travelling if travels else self.left_out).add(path)

    def _link(self, path: Path, target: Path) -> None:
        path.unlink(missing_ok=True)
        path.symlink_to(self._rng.choice([target, os.path.relpath(target, path.parent)]))

    def _module(self, route: str, name: str) -> None:
        rng = self._rng
        top = self.folder.parent / "shared" if route == "outside" else self.folder
        parts = [f"d_{name}", *rng.choices(["apps", "lib", "x"], k=rng.randint(0, 2))]
        home, place = top.joinpath(*parts), "/".join(parts)
        source = f"VERSION = {self._version}\ndef f(): return {self._version}\n"
        if route in ("package", "namespace", "ignored"):
            name, place = ".".join([*parts, f"local_{name}" if route == "ignored" else name]), ""
            for depth in range(len(parts) * (route != "namespace")):
                self._file(top.joinpath(*parts[: depth + 1], "__init__.py"), "")
        self._file(home / f"{name.rpartition('.')[2]}.py", source)
        self._file(home / "data.txt", str(self._version))
        if route in ("link", "outside", "resolved"):
            self._link(self.folder / (place := f"link-{name}"), home)
        if route == "zip":
            archive = shutil.make_archive(str(self.folder / name), "zip", home, f"{name}.py")
            self.travelling.add(Path(archive))
            place = f"{name}.zip"
        if route == "package":
            self._file(home / EXTENSION.name, EXTENSION.read_bytes() if self._version == 1 else b"broken")
            self.compiled.append(".".join([*parts, "_lsprof"]))
        self.modules.append((route, name, place))
        self.homes.append(home)
        self._clutter(home)

    def _clutter(self, home: Path) -> None:
        rng = self._rng
        if rng.random() < 0.15:
            self._file(home / "weights", rng.randbytes(PIECE_BYTES + rng.choice([-1, 0, 1])))
        if rng.random() < 0.3:
            self._file(home / rng.choice(["empty", "ä b", os.fsdecode(b"\xff")]), "")
        if rng.random() < 0.3:
            self._file(home / "key.pem", "secret", travels=False)
        if rng.random() < 0.3:
            self._file(home / "uploads/script.py", "", travels=False)
            self.left_out ^= {home / "uploads/script.py", home / "uploads"}
        if rng.random() < 0.3:
            self._link(home / "dangling", home / "nothing")
            self.left_out.add(home / "dangling")
        if rng.random() < 0.3:
            self._link(home / "circle", home)
        if rng.random() < 0.3:
            (home / "pipe").unlink(missing_ok=True)
            os.mkfifo(home / "pipe")
            self.left_out.add(home / "pipe")

    def add_modules(self) -> list[str]:
        """Write modules that no release has, and return their names."""
        names = ["added", *(f"{name.rpartition('.')[0]}.added" for _, name, _ in self.modules if "." in name)]
        for name in names:
            (self.folder / f"{name.replace('.', '/')}.py").touch()
        return names

    def check(self, found: dict[str, Any], version: int, data: int, root: str = "") -> None:
        """Check what the probe has seen. `root` is the copy, if the machine lacks the project's folder."""
        assert found["folder"] == (f"{root}{self.folder}",) * 2
        assert found["spawned"] == [version] * len(self.modules)
        assert found["absent"] == []
        assert found["compiled"] == [
            f"{root}{self.folder.joinpath(*name.split('.')[:-1])}" for name in self.compiled
        ]
        for (route, name, _), home, seen in zip(self.modules, self.homes, found["modules"], strict=True):
            assert seen.pop("version") == version, route
            if "." in name:
                assert seen.pop("resource") == str(version), route
                assert {*seen.pop("listed")} - {"_lsprof", "circle"} == {name.rpartition(".")[2]}, route
            if route != "zip":
                source = f"def f(): return {version}\n"
                assert seen == {"folders": [f"{root}{home}"], "source": source, "data": str(data)}, route
