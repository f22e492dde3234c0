"""Programs as people write them: in folders of their own, in processes of their own, with a running group."""

from __future__ import annotations

import glob
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest

from tests.addresses import module_address
from tests.commands import PATIENCE_S, Up, run

HOST = module_address(__name__)
SCRIPTS = Path(__file__).with_name("scripts")
CONNECT = "import ray_sched\nclient = ray_sched.connect()\n"
PACKAGES = Path(__file__).parents[2] / "build" / "packages"
"""pandas, which the environment of the executors does not have. `make test` installs it."""


@pytest.fixture(scope="package")
def group(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """A group with 3 executors that was started in a folder of its own. Returns its host."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("RAY_SCHED_STATE_DIR", str(tmp_path_factory.mktemp("state")))
        patch.setenv("RAY_SCHED_SCHEDULER_EXECUTOR_TIMEOUT_S", "90")  # for a restart on a busy machine
        patch.chdir(tmp_path_factory.mktemp("up"))
        up = Up("--host", HOST, "--detach")
        assert up.wait() == 0, up.lines
        yield HOST
        stopped = run("down", "--now", "--host", HOST)
        assert stopped.returncode == 0, stopped.stderr


class Program:
    """The files of a program, and its runs."""

    def __init__(self, folder: Path, host: str) -> None:
        self.folder = folder
        self._host = host

    def write(self, files: Mapping[str, str]) -> None:
        for name, content in files.items():
            path = self.folder / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(content)

    def copy(self, source: Path) -> None:
        """Copy a script as `main.py`, or all Python files of a folder under their own names."""
        if source.is_dir():
            self.write({str(file.relative_to(source)): file.read_text() for file in source.rglob("*.py")})
        else:
            self.write({"main.py": source.read_text()})

    def start(
        self,
        *arguments: str,
        python: Path = Path(sys.executable),
        cwd: Path | None = None,
        **environment: str,
    ) -> subprocess.Popen[str]:
        """Start `python ARGUMENTS...` in the program's folder."""
        return subprocess.Popen(
            [python, *(arguments or ("main.py",))],
            cwd=cwd or self.folder,
            env={**os.environ, "RAY_SCHED_HOST": self._host, **environment},
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def run(self, *arguments: str, **options: Any) -> str:
        """Run the program to its end, and return what it printed. For the options see `start`."""
        with self.start(*arguments, **options) as process:
            try:
                output, errors = process.communicate(timeout=PATIENCE_S)
            except subprocess.TimeoutExpired as error:  # an earlier test may have harmed the shared group
                reports = [run(command, "--host", self._host).stdout for command in ("status", "logs")]
                pytest.fail("\n".join([f"The program hangs after {error.output!r}.", *reports]))
            finally:
                process.kill()
        assert process.returncode == 0, errors
        return output


@pytest.fixture
def program(tmp_path: Path, group: str) -> Program:
    return Program(tmp_path, group)


def results_here():
    return glob.glob(f"/dev/shm/*/results-*-{HOST}.d/*")
