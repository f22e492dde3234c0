"""Runs the black-box tests and the documentation examples of a release against the present package.

    python -m tests.released [--release 0.8.0] [options of pytest]

The release's tests, manual and examples come from git. `releases.yaml` names its commit, and lists each test
that may fail, with the reason. Any other failure is a broken promise: programs of a release keep working.

Messages for people are no part of that promise. `releases.yaml` lists the reworded ones, and the runner
replaces them in the release's files. So a test that quotes a message still checks everything else.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import yaml

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
RELEASES = yaml.safe_load((HERE / "releases.yaml").read_text())
REWORDED = RELEASES.pop("reworded")
TAKEN = ("tests", "docs", "examples", "benchmarks", "README.md", "pyproject.toml")
"""All that the tests read. The present package takes the place of the release's own."""
BLACK_BOX = ("tests/system", "tests/programs", "tests/apps", "tests/wire")
"""These use a real group through the API, the commands, HTTP and the wire protocol."""


def reworded(text: str, phrases: dict[str, str] = REWORDED) -> str:
    """Return a text with the present wordings. The longest phrase wins, and nothing is replaced twice."""
    if not phrases:
        return text
    longest_first = sorted(phrases, key=len, reverse=True)
    return re.sub("|".join(map(re.escape, longest_first)), lambda found: phrases[found[0]], text)


def extract(commit: str, moved: dict[str, str], folder: Path) -> None:
    archive = subprocess.run(
        ["git", "archive", commit, *TAKEN], cwd=ROOT, stdout=subprocess.PIPE, check=False
    )
    if archive.returncode:
        sys.exit(f"git does not have the commit {commit}: in a shallow clone, run `git fetch --unshallow`")
    shutil.rmtree(folder, ignore_errors=True)
    (folder / "build").mkdir(parents=True)
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    for file in (*folder.rglob("*.py"), *folder.rglob("*.md")):  # before the links to the present files exist
        file.write_text(reworded(file.read_text("utf-8"), REWORDED | moved), "utf-8")
    (folder / "build/packages").symlink_to(ROOT / "build/packages")
    (folder / "ray_sched").symlink_to(ROOT / "ray_sched")  # some tests read the package's files
    shutil.copy(HERE / "plugin.py", folder / "tests/released_plugin.py")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0], allow_abbrev=False)
    parser.add_argument("--release", choices=RELEASES, default=next(iter(RELEASES)))
    options, for_pytest = parser.parse_known_args()
    release = RELEASES[options.release]
    folder = ROOT / "build/released" / options.release
    extract(release["commit"], release.get("moved", {}), folder)
    for file in release.get("removed", ()):
        (folder / file).unlink()
    (folder / "release.yaml").write_text(yaml.safe_dump(release))
    names_tests = any(each.startswith("tests/") for each in for_pytest)
    command = [sys.executable, "-m", "pytest", "-p", "tests.released_plugin", *for_pytest]
    os.chdir(folder)
    os.environ.pop("SEED", None)  # `make nightly` sets it, but a release's tests may fail with a new one
    os.execv(sys.executable, command if names_tests else [*command, *BLACK_BOX])


if __name__ == "__main__":
    main()
