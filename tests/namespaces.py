"""Namespaces in which a test may mount disks and set up networks."""

from __future__ import annotations

import os
import stat
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

import pytest

UNSHARE: Final = ("unshare",) if os.geteuid() == 0 else ("unshare", "--map-root-user")
"""Root needs no user namespace."""
CONTAINER: Final = [*UNSHARE, "--mount", "--net", "--pid", "--fork", "--mount-proc"]
ELSEWHERE: Final = ["unshare", "--mount", "sh", "-c", 'mount -t tmpfs none /dev/shm && exec "$@"', "sh"]
"""Runs a command with its own shared memory, as on another machine."""


def with_small_disk(folder: Path | str, size: str) -> list[str]:
    """Return the start of a command that has an empty disk at a folder, or skip the test."""
    command = [
        *UNSHARE,
        "--mount",
        "sh",
        "-ec",
        f'mount -t tmpfs -o size={size} tmpfs "$0"; exec "$@"',
        str(folder),
    ]
    if subprocess.run([*command, "true"], check=False, capture_output=True).returncode:
        pytest.skip("this system does not let its users mount a disk")
    return command


def fill(path: Path) -> None:
    """Extend a file until its disk is full."""
    with path.open("ab", buffering=0) as file, suppress(OSError):
        while True:
            file.write(bytes(4096))


def keep_clone_readable() -> None:
    """As root, join the Unix groups of the closed folders above the clone and Python.

    Under `sudo`, these are in another user's home folder, often with mode 0750. Root loses its privilege to
    enter that folder in a user namespace and after `setuid`, but keeps its groups.
    """
    paths = [Path(each).resolve() for each in (__file__, sys.prefix, sys.base_prefix)]
    folders = [folder.stat() for path in paths for folder in path.parents]
    groups = {each.st_gid for each in folders if each.st_uid and not each.st_mode & stat.S_IXOTH}
    if groups and os.geteuid() == 0:
        with suppress(PermissionError):  # this is a user namespace already
            os.setgroups([*groups.union(os.getgroups())])
