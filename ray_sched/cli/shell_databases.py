"""Compares the databases of a new release with those that `manage.py` uses in the deploying shell.

Executors get neither the shell's variables nor those that `manage.py` loads. So only `manage.py` can say
which databases the project's other processes use. It runs in a child process, beside the deployment.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Final

from ray_sched.releases.django_databases import OUTPUT_MARK, differences
from ray_sched.wire.apps_pb2 import DjangoProject
from ray_sched.wire.codec import parse

_CODE: Final = "from ray_sched.releases.django_databases import print_databases; print_databases()"


class ShellDatabases:
    """Starts the child process. `close` ends it."""

    def __init__(self, settings_module: str) -> None:
        scripts = [*Path().glob("manage.py"), *Path().glob("src/manage.py")]
        program = [str(scripts[0])] if scripts else ["-m", "django"]
        self._process = subprocess.Popen(
            [sys.executable, *program, "shell", "--verbosity=0", "--command", _CODE],
            env={**os.environ, "DJANGO_SETTINGS_MODULE": settings_module},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
            errors="replace",
        )

    def warning(self, of_release: DjangoProject, timeout_s: float) -> str:
        """Wait for the child process. Return what the user has to know; "" if the databases are the same."""
        if not of_release.databases:
            return ""
        try:
            _, mark, rest = self._process.communicate(timeout=timeout_s)[0].partition(OUTPUT_MARK)
        except subprocess.TimeoutExpired:
            mark = rest = ""
        if not mark:
            return (
                "This shell's databases were not compared with these, because `manage.py shell` fails here."
            )
        of_shell = parse(DjangoProject, bytes.fromhex(rest.partition("\n")[0]))
        if not (lines := differences(of_shell.databases, of_release.databases, "this shell")):
            return ""
        return "\n".join(
            [
                "Warning: the tasks will use a different database than this shell.",
                *(f"  {line}" for line in lines),
                (
                    "Executors inherit neither the shell's environment variables nor those that manage.py "
                    "loads. Redeploy with them, for example with --env-file .env or --env DATABASE_URL."
                ),
            ]
        )

    def close(self) -> None:
        with self._process:
            self._process.kill()
