"""All files that name a version name the same one."""

from __future__ import annotations

import re
from importlib.metadata import requires
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.version import Version

from ray_sched import local
from ray_sched.ray_access.ray_environment import NEWEST_RAY, OLDEST_RAY

ROOT = Path(__file__).parents[2]
LOCKS = sorted((ROOT / "requirements").glob("*.txt"))
DECLARED = [Requirement(line) for line in requires("ray-sched") or []]
FOR_USERS = ("arrays", "dask", "traces")
DATED = {"dask", "distributed", "tzdata"}
"""A bound on a date would downgrade these packages each January."""
INSTALLING = "\n".join(
    file.read_text()
    for file in (
        *(ROOT / name for name in ("cluster.yaml", "cluster-local.yaml", "README.md")),
        *(ROOT / "deploy").iterdir(),
        *(ROOT / "docs").rglob("*.md"),
    )
)


def locked(lock: str) -> dict[str, str]:
    """Return the versions in a lock file; the newest one if it depends on the version of Python."""
    text = (ROOT / "requirements" / f"{lock}.txt").read_text()
    return dict(re.findall(r"^([\w-]+)==(\S+)", text, re.MULTILINE))


def release(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)]


def upper(version: str) -> str:
    """Return the upper bound that allows a release and its corrections."""
    *first, last = release(version)
    return ".".join(map(str, [*first, last + 1]))


def test_all_files_install_the_locked_version_of_ray() -> None:
    ray = locked("run")["ray"]
    assert set(re.findall(r"rayVersion: ([\d.]+)", INSTALLING)) == {ray}
    assert set(re.findall(r"\bray(?:\[default\])?==(\d[\d.]*\d)", INSTALLING)) <= {ray, local.LAST_VERSION}


def test_no_image_repeats_the_version_of_the_package() -> None:
    assert re.findall(r"ray-sched:\d.*", INSTALLING) == []


def test_the_changelog_begins_with_the_version_of_the_package() -> None:
    (version,) = re.findall(r'^version = "(.*)"$', (ROOT / "pyproject.toml").read_text(), re.MULTILINE)
    headings = re.findall(r"^## (\S+)(?: \([\d-]+\))?$", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
    assert headings[0] == ("Unreleased" if ".dev" in version else version)


def test_the_pages_name_the_versions_of_ray_that_are_accepted() -> None:
    assert set(re.findall(r"(2\.\d+) to (2\.\d+)", INSTALLING)) == {(OLDEST_RAY, NEWEST_RAY)}


def test_the_package_allows_the_versions_of_ray_that_are_accepted() -> None:
    (ray,) = (each for each in DECLARED if each.name == "ray" and not each.marker)
    bounds = {spec.operator: spec.version for spec in ray.specifier}
    assert bounds == {">=": OLDEST_RAY, "<": upper(NEWEST_RAY)}
    assert release(locked("lowest")["ray"])[:2] == release(local.LAST_VERSION)


def test_every_dependency_has_an_upper_bound_that_the_locked_version_reaches() -> None:
    found = locked("packages") | locked("dev")  # tests import pandas from outside their environment
    for each in DECLARED:
        bounds = {spec.operator: spec.version for spec in each.specifier}
        if each.extras or "==" in bounds or each.name in DATED:
            continue
        newest = release(found[each.name.lower()])[: len(release(bounds["<"]))]
        assert bounds["<"] == upper(".".join(map(str, newest))), each


def test_a_version_that_is_a_date_has_no_upper_bound() -> None:
    assert {spec.operator for each in DECLARED if each.name in DATED for spec in each.specifier} == {">="}


def test_the_lowest_versions_that_are_tested_are_the_lower_bounds() -> None:
    found = locked("lowest")
    for each in DECLARED:
        is_for_users = not each.marker or any(each.marker.evaluate({"extra": name}) for name in FOR_USERS)
        if is_for_users:
            (bound,) = (spec.version for spec in each.specifier if spec.operator == ">=")
            assert Version(found[each.name.lower()]) == Version(bound), each


@pytest.mark.parametrize("lock", LOCKS, ids=lambda lock: lock.stem)
def test_a_lock_file_has_hashes_and_names_no_index(lock: Path) -> None:
    text = lock.read_text()
    assert "://" not in text and not re.search(r"\bindex", text)  # ndindex is a package
    packages = re.split(r"^(?=[\w-]+==)", text, flags=re.MULTILINE)[1:]
    assert packages
    assert all("--hash=sha256:" in package for package in packages)
