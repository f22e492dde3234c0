"""Which files a release has."""

from __future__ import annotations

import io
import zipfile
from pathlib import Path

from ray_sched.code import project


def test_a_release_has_the_modules_of_the_project_and_nothing_else(tmp_path: Path) -> None:
    sent = ["blog/migrations/0001.py", "conf.py", "shop/__init__.py", "shop/mail.txt", "shop/tasks.py"]
    left = [".env", "db.sqlite3", "media/a.png", "shop/.secret", "venv/pyvenv.cfg", "venv/a.py", "click/a.py"]
    for name in sent + left:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text("import json, yaml, ray_sched; raise SystemExit")
    with zipfile.ZipFile(io.BytesIO(project.pack(tmp_path, ["shop.tasks"]))) as archive:
        assert archive.namelist() == ["manifest.json", *sent]
