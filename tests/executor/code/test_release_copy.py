"""A process that has entered the copy of a release takes no module from the working copy."""

from __future__ import annotations

import json
import pickle
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from ray_sched.errors import DeployError
from ray_sched.executor.code.release_copy import ReleaseCopy
from ray_sched.releases import release_files
from ray_sched.releases.project import project_of
from ray_sched.wire.apps_pb2 import ReleaseFiles, ReleaseSettings
from tests.apps.trees import Tree
from tests.commands import PATIENCE_S
from tests.projects import write

ENTER = """
import json, pathlib, pickle, sys
from ray_sched.executor.code.release_copy import ReleaseCopy
from ray_sched.wire.apps_pb2 import ReleaseFiles

listed, store, home = pickle.load(sys.stdin.buffer)
copy = ReleaseCopy(ReleaseFiles.FromString(listed), home, "id", lambda hashes: store)
copy.make()
copy.enter()
"""


class Released:
    """A release of a folder, with a dictionary as its store."""

    def __init__(self, folder: Path, home: Path, **settings: Any) -> None:
        self.project = project_of(ReleaseSettings(**settings), folder)
        self.files: ReleaseFiles = release_files.describe(self.project)
        pieces = [piece for file in self.files.files for piece in release_files.pieces_of(self.files, file)]
        self.store = {piece.hash: piece.read(piece.path) for piece in pieces}
        self.home = home / "runtime/releases"

    def run(self, code: str) -> Any:
        """Return the JSON that code prints in a process of the release."""
        given = pickle.dumps((self.files.SerializeToString(), self.store, self.home))
        command = [sys.executable, "-c", ENTER + code]
        done = subprocess.run(command, input=given, capture_output=True, timeout=PATIENCE_S, check=False)
        assert done.returncode == 0, done.stderr.decode()
        return json.loads(done.stdout)


@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.slow
def test_a_random_tree(tmp_path: Path, seed: int) -> None:
    tree, has_folder = Tree(tmp_path / "machine", seed), seed % 2
    tree.write(version=1)
    release = Released(tree.folder, tmp_path)
    assert {*map(Path, release.project.files)} == tree.travelling
    assert {*map(Path, release.project.left_out)} == tree.left_out
    tree.write(version=2)
    added = tree.add_modules()
    if not has_folder:
        shutil.rmtree(tmp_path / "machine")
    found = release.run(
        f"import probe; print(json.dumps(probe.look.function{tree.modules, tree.compiled, added}))"
    )
    found["folder"] = tuple(found["folder"])
    tree.check(
        found, version=1, data=2 if has_folder else 1, root="" if has_folder else f"{release.home}/id/files"
    )


UNUSUAL = """
import os, runpy, shutil, subprocess
os.environ["PYTHONPATH"] += ":."
sys.path.append("env/lib/site-packages")
import helper, installed, yaml

found = [yaml.VERSION, helper.VERSION, installed.VERSION, runpy.run_path("script.py")["VERSION"]]
hidden = "import sitecustomize; print(sitecustomize.VERSION)"
found.append(int(subprocess.check_output([sys.executable, "-c", hidden])))
found.append(subprocess.check_output([sys.executable, "tools/run.py", "a"], text=True))
shutil.rmtree(home.parent)
import late
try:
    import ignored.module
except ImportError as error:
    print(json.dumps([*found, late.VERSION, copy.hint(error)]))
"""


def test_other_folders_environments_scripts_and_a_removed_copy(tmp_path: Path) -> None:
    folder = tmp_path / "site"
    modules = ["yaml.py", "script.py", "late.py", "sitecustomize.py", "ignored/module.py", "../lib/helper.py"]
    write(folder, [*modules, "env/pyvenv.cfg", "env/lib/site-packages/installed.py"], "VERSION = 1")
    write(folder, [".gitignore"], "ignored")
    write(folder, ["tools/run.py"], "import sys; print(__name__, __spec__, __file__, sys.path[0], *sys.argv)")
    release = Released(folder, tmp_path, modules=["helper"], env={"PYTHONPATH": "../lib"})
    write(folder, [*modules, "env/lib/site-packages/installed.py"], "VERSION = 2")
    write(folder, ["tools/run.py"], "edited")
    (tmp_path / "lib/helper.py").unlink()
    *versions, hint = release.run(UNUSUAL)
    script = f"__main__ None {folder}/tools/run.py {folder}/tools tools/run.py a\n"
    assert versions == [1, 1, 2, 1, 1, script, 1]
    assert f"The release does not contain '{folder}/ignored'" in hint


def test_copies_fetch_only_new_pieces_and_go_with_their_last_executor(tmp_path: Path) -> None:
    write(tmp_path, ["site/weights", "site/twin"], "weights")
    release, fetched = Released(tmp_path / "site", tmp_path), []
    shutil.rmtree(tmp_path / "site")

    def made(id: str) -> ReleaseCopy:
        copy = ReleaseCopy(release.files, release.home, id, lambda new: fetched.extend(new) or release.store)
        copy.make()
        return copy

    first, second, other = made("a"), made("a"), made("b")
    assert len(fetched) == 1
    other.remove_others(needed=())
    first.leave()
    assert sorted(each.parent.name for each in release.home.glob("*/complete")) == ["a", "b"]
    second.leave()
    assert not (release.home / "a").exists()

    for name in ("weights", "twin"):  # a function has written to its copy
        Path(f"{release.home}/b/files/{tmp_path}/site/{name}").write_text("written")
    release.store.clear()
    with pytest.raises(DeployError, match="has lost"):
        made("c")
