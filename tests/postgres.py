"""A PostgreSQL server for a test."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.waiting import eventually


@contextmanager
def running_postgres(*, syncs: bool = False) -> Iterator[dict[str, Any]]:
    """Yield Django's settings for a server that listens only in a folder of its own."""
    folders = [*map(str, Path("/usr/lib/postgresql").glob("*/bin")), os.environ["PATH"]]
    initdb = shutil.which("initdb", path=os.pathsep.join(folders))
    if initdb is None:
        end = pytest.fail if os.environ.get("CI") == "true" else pytest.skip
        end("there is no PostgreSQL: apt-get install postgresql")
    programs, user = Path(initdb).parent, "nobody" if os.getuid() == 0 else None  # it refuses to run as root
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        if user is not None:
            shutil.chown(folder, user)
        options: dict[str, Any] = {"cwd": folder, "user": user, "stdout": subprocess.DEVNULL}
        subprocess.run([initdb, "--no-sync", "-E", "UTF8", "-U", "shop", "data"], check=True, **options)
        command = [f"{programs}/postgres", "-D", "data", "-k", folder, "-h", "", "-c", f"fsync={syncs}"]
        with subprocess.Popen(command, **options) as server:
            try:
                asking = [f"{programs}/pg_isready", "-q", "-h", folder, "-U", "shop", "-d", "postgres"]
                eventually(lambda: subprocess.call(asking) == 0, "PostgreSQL has started")
                yield {
                    "ENGINE": "django.db.backends.postgresql",
                    "HOST": folder,
                    "USER": "shop",
                    "NAME": "postgres",
                }
            finally:
                server.send_signal(signal.SIGINT)
