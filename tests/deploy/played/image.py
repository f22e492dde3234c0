"""The image that `deploy/Dockerfile` makes. This Python environment takes the place of its `pip install`."""

from __future__ import annotations

import os
import re
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from tests.deploy.played.containers import GROUP_ID, OWN_TMP, ROOT, USER_ID

OTHER_PYTHON: Final = ROOT / ".venv-lowest/bin/python"
"""For a program whose version of Python differs from that of the executors."""
PROGRAMS: Final = ("ray", "ray-sched", "python")


class Image:
    def __init__(self) -> None:
        text = (ROOT / "deploy/Dockerfile").read_text().replace("\\\n", "")
        self._steps = re.findall(r"^([A-Z]+) (.*)", text, re.MULTILINE)
        self.home = Path(self._only("WORKDIR"))
        self.env = {
            "PYTHONPATH": f"{ROOT}/tests/without_extras:{ROOT}",  # the image lacks those packages
            **dict(value.split("=", 1) for name, value in self._steps if name == "ENV"),
        }
        self.command = ["/bin/sh", "-c", self._only("CMD")]
        self.health_check = ["/bin/sh", "-c", self._only("HEALTHCHECK").partition("CMD ")[2]]

    def _only(self, name: str) -> str:
        (value,) = (value for step, value in self._steps if step == name)
        return str(value)

    def mounts(self, folder: Path) -> Sequence[str]:
        home, programs, users = folder / "home", folder / "bin", folder / "passwd"
        home.mkdir()
        for *sources, target in (value.split() for name, value in self._steps if name == "COPY"):
            if target == "./":
                for source in sources:
                    shutil.copy(ROOT / source, home)
        for path in (home, *home.iterdir()):
            os.chown(path, USER_ID, GROUP_ID)
        programs.mkdir()
        for name in PROGRAMS:
            program = programs / name
            program.write_text(f'#!/bin/sh\nexec {Path(sys.executable).with_name(name)} "$@"\n')
            program.chmod(0o755)
        users.write_text(f"{self._only('USER')}:x:{USER_ID}:{GROUP_ID}::{self.home}:/bin/sh\n")
        pythons = [Path(sys.prefix), Path(sys.base_prefix)]
        if OTHER_PYTHON.exists():
            pythons.append(OTHER_PYTHON.resolve().parents[1])
        read_only = dict.fromkeys((Path("/usr"), Path("/etc"), ROOT, *pythons))
        above = sorted({parent for path in [*read_only, self.home] for parent in path.parents} - {Path("/")})
        return [
            *OWN_TMP,  # first, because the clone may be in that folder
            # Else only root may enter them.
            *(word for path in above for word in ("--perms", "0755", "--dir", str(path))),
            *(word for path in read_only for word in ("--ro-bind", str(path), str(path))),
            *(word for name in ("bin", "lib", "lib64") for word in ("--symlink", f"usr/{name}", f"/{name}")),
            *("--ro-bind", str(programs), "/usr/local/bin"),
            *("--ro-bind", str(users), "/etc/passwd"),
            *("--bind", str(home), str(self.home)),
        ]
