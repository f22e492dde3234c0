"""Writes `old_release.db.gz` for `test_requirements.py`. Run it with ray_sched 0.6.0 and Ray 2.53.0:

    python write_old_release.py old_release.db.gz FOLDER_WITH_THE_WHEEL

The folder has the wheel of `tests.wheels.write_wheel(folder, "flavour", "1")`.
"""

from __future__ import annotations

import gzip
import os
import sqlite3
import sys
import tempfile
from contextlib import closing
from pathlib import Path

import ray_sched

APP = """
import ray, ray_sched

@ray_sched.function(name="versions")
def versions():
    import flavour
    return flavour.VERSION, ray.__version__, ray_sched.__file__
"""
REQUIREMENTS = """
--no-index
--find-links ${WHEELS}
flavour==1
ray==2.53.0
ray-sched==0.6.0
"""


def main(target: str, wheels: str) -> None:
    os.environ["WHEELS"] = os.path.abspath(wheels)
    file = Path(target).absolute()
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        project, store = Path(folder, "project"), Path(folder, "store.db")
        project.mkdir()
        os.chdir(project)
        (project / "pinned.py").write_text(APP)
        (project / "requirements.txt").write_text(REQUIREMENTS)
        with ray_sched.start({"kvs.path": str(store), "executor.count": 1}) as client:
            client.deploy("pinned", folder=project, requirements="requirements.txt")
        with closing(sqlite3.connect(store)) as database:
            database.execute("VACUUM")
        file.write_bytes(gzip.compress(store.read_bytes(), mtime=0))


if __name__ == "__main__":
    main(*sys.argv[1:])
