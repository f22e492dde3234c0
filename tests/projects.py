"""Writes project folders, and scans them as a deployment does."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest

from ray_sched.releases.project import Project, project_of
from ray_sched.wire.apps_pb2 import ReleaseSettings

needs_git = pytest.mark.skipif(not shutil.which("git"), reason="git is not installed")


def write(folder: Path, names: Iterable[str], content: str = "") -> None:
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(content)


def scanned(folder: Path, env: dict[str, str] | None = None, **patterns: Any) -> Project:
    return project_of(ReleaseSettings(modules=["shop.tasks"], env=env), folder, **patterns)


def names(project: Project) -> set[str]:
    return {*map(project.relative, project.files)}


def reasons(project: Project) -> dict[str, str]:
    return {project.relative(path): reason for path, reason in project.left_out.items()}


def git(folder: Path, *arguments: str) -> str:
    return subprocess.run(["git", *arguments], cwd=folder, capture_output=True, text=True, check=True).stdout
