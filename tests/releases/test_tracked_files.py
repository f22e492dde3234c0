"""A release has every file that git tracks below its folder. Git itself says which those are."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.projects import git, names, needs_git, reasons, scanned, write

pytestmark = needs_git

TRACKED = [
    "shop/tasks.py", "shop/static/app.min.js", "dist/page.html", "dist/deep/er/page.html", "fixture.log",
    "ä b.log", "new\nline.log", "vendor/site-packages/six.py", "tests/env/pyvenv.cfg",
    "tests/__pycache__/old.pyc", "dist/six-1.dist-info/METADATA",
]  # fmt: skip
IGNORED = ["today.log", "dist/built.html", "vendor/site-packages/installed.py", "tests/env/installed.py"]
COMMIT = "-c", "user.name=test", "-c", "user.email=test@example.org", "commit", "--quiet", "--message", "all"


def repository(top: Path, below: str = "") -> Path:
    """Make a repository with a project, and return the project's folder."""
    write(top / below, TRACKED)
    write(top / below, [".gitignore"], "*.log\ndist/\nstatic\n__pycache__\nlib/")
    git(top, "init")
    git(top, "add", "--force", ".")
    git(top, *COMMIT)
    return top / below


def subfolder(top: Path) -> Path:
    return repository(top, "services/shop")


def ignored_folder(top: Path) -> Path:
    write(top, [".gitignore"], "build")
    return repository(top, "build")


def worktree(top: Path) -> Path:
    git(repository(top / "main"), "worktree", "add", "../other")
    return top / "other"


def shallow_clone(top: Path) -> Path:
    git(top, "clone", "--depth=1", repository(top / "origin").as_uri(), "clone")
    return top / "clone"


def separate_git_folder(top: Path) -> Path:
    git(repository(top / "files"), "init", "--separate-git-dir", str(top / "git"))
    return top / "files"


def sparse_checkout(top: Path) -> Path:
    git(repository(top), "sparse-checkout", "set", "--sparse-index", "dist", "tests", "vendor")
    return top


def submodules(top: Path) -> Path:
    """One is in an ignored folder, and each has a further one."""
    inner, middle, outer = (repository(top / name) for name in ("inner", "middle", "outer"))
    add = "-c", "protocol.file.allow=always", "submodule"
    git(middle, *add, "add", str(inner), "inner")
    git(middle, *COMMIT)
    for path in "plugin", "lib/plugin":
        git(outer, *add, "add", "--force", str(middle), path)
    git(outer, *add, "update", "--init", "--recursive")
    return outer


def inside_a_submodule(top: Path) -> Path:
    return submodules(top) / "plugin"


def staged_and_deleted_files(top: Path) -> Path:
    write(repository(top), ["staged.log"])
    git(top, "add", "--force", "staged.log")
    (top / "fixture.log").unlink()
    return top


def tracked_by_git(folder: Path) -> set[str]:
    listed = git(folder, "ls-files", "-z", "--recurse-submodules").split("\0")
    return {name for name in listed if (folder / name).is_file()}


@pytest.mark.parametrize(
    "shape",
    [
        repository, subfolder, ignored_folder, worktree, shallow_clone, separate_git_folder, sparse_checkout,
        submodules, inside_a_submodule, staged_and_deleted_files,
    ],
)  # fmt: skip
def test_a_release_has_what_git_tracks_and_nothing_that_it_ignores(
    tmp_path: Path, shape: Callable[[Path], Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = shape(tmp_path)
    write(folder, IGNORED)
    tracked = tracked_by_git(folder)
    assert "dist/page.html" in tracked
    monkeypatch.setenv("GIT_DIR", ".")  # as in a hook
    project = scanned(folder)
    assert (names(project), project.warnings()) == (tracked, [])


def test_the_repository_may_belong_to_another_user(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = submodules(tmp_path)
    tracked = tracked_by_git(folder)
    git(folder, "config", "core.fsmonitor", f"touch {tmp_path}/ran #")
    monkeypatch.setenv("GIT_TEST_ASSUME_DIFFERENT_OWNER", "1")
    for path in [folder, *folder.rglob("*")] if os.getuid() == 0 else ():
        os.lchown(path, 65534, 65534)
    assert names(scanned(folder)) == tracked
    assert not (tmp_path / "ran").exists()


def test_exclude_wins_and_other_tracked_files_that_are_left_out_get_a_warning(tmp_path: Path) -> None:
    (tmp_path / "media").symlink_to("/no/such/folder")
    project = scanned(repository(tmp_path), exclude=["six.py", "dist"])
    assert not [name for name in names(project) if name.startswith(("dist", "vendor"))]
    assert project.warnings() == ["media is excluded although git tracks it (a broken symlink)."]


@pytest.mark.parametrize("has_git", [False, True])
def test_a_repository_that_git_cannot_read_gets_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_git: bool
) -> None:
    folder = worktree(tmp_path)
    if has_git:
        shutil.rmtree(tmp_path / "main")
    else:
        monkeypatch.setenv("PATH", "")
    project = scanned(folder)
    assert "fixture.log" in reasons(project)
    [warning] = project.warnings()
    assert ("not a git repository" if has_git else "git cannot be started") in warning
