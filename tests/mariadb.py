"""A MariaDB server for a test."""

from __future__ import annotations

import getpass
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from tests.waiting import eventually


@contextmanager
def running_mariadb() -> Iterator[dict[str, Any]]:
    """Yield Django's settings for a server that listens only in a folder of its own."""
    program = shutil.which("mariadbd", path=os.pathsep.join([os.environ["PATH"], "/usr/sbin"]))
    if program is None:
        end = pytest.fail if os.environ.get("CI") == "true" else pytest.skip
        end("there is no MariaDB: apt-get install mariadb-server-core")
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        os.mkdir(f"{folder}/shop")  # an empty database
        socket = f"{folder}/socket"
        places = f"--datadir={folder}", f"--socket={socket}", f"--user={getpass.getuser()}"
        options = "--skip-networking", "--skip-grant-tables", "--character-set-server=utf8mb4"
        with subprocess.Popen([program, "--no-defaults", *places, *options]) as server:
            try:
                eventually(lambda: os.path.exists(socket), "MariaDB has started")
                yield {
                    "ENGINE": "django.db.backends.mysql",
                    "HOST": socket,
                    "USER": "shop",
                    "NAME": "shop",
                    "OPTIONS": {"ssl_disabled": True},  # each connection would load all certificates
                }
            finally:
                server.kill()
