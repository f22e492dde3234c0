"""The folder for files that outlive a process, but not the machine's next start.

The folder may be removed at any time. Whoever needs it makes it again, with its own files.
"""

from __future__ import annotations

import contextlib
import fcntl
import glob
import os
import re
import shutil
import stat
import tempfile
import threading
from pathlib import Path
from typing import Final

from ray_sched.blobs import shared_files
from ray_sched.blobs.result_folder import ResultFolder
from ray_sched.blobs.shared_memory import address_path
from ray_sched.config import Config
from ray_sched.errors import ConfigError

SCRATCH_FILE: Final = "kvs.scratch"
"""The file with the store and the jobs of a group without `kvs.path`."""
_locked: dict[Path, int] = {}
"""The descriptors of the folders that this process has locked: see `keep_from_ageing`."""
_locking = threading.Lock()


def runtime_file(config: Config, name: str) -> Path:
    """Return the path of one of a group's files in the runtime folder. Raises ConfigError."""
    name = re.sub(r"[^\w.-]", "_", f"{config.group_name}-{name}")
    return runtime_folder(config.executor.runtime_dir) / name


def runtime_folder(configured: str = "") -> Path:
    """Return the configured folder or this user's default one; create it with mode 0700 if it is missing.

    Raises ConfigError if others can write to it: they could replace files and sockets.
    """
    folder = Path(configured or Path(tempfile.gettempdir(), f"ray_sched-{os.getuid()}")).expanduser()
    if not folder.is_absolute():
        raise ConfigError(f"executor.runtime_dir: {configured!r} is not an absolute path")
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        found = folder.lstat()
    except OSError as error:
        raise ConfigError(f"executor.runtime_dir: cannot use {folder}: {error}") from error
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.getuid():
        raise ConfigError(
            f"executor.runtime_dir: {folder} is not a folder owned by this user; remove it, or choose "
            "another one"
        )
    if found.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
        raise ConfigError(
            f"executor.runtime_dir: {folder} is writable by other users; use chmod go-w, or choose another "
            "one"
        )
    keep_from_ageing(folder)
    return folder


def make_again(folder: Path) -> None:
    """Create a runtime folder again, in case it was removed. Raises OSError."""
    try:
        runtime_folder(str(folder.absolute()))
    except ConfigError as error:
        raise OSError(str(error)) from error


def keep_from_ageing(folder: Path) -> None:
    """Lock a folder while this process lives: `systemd-tmpfiles` removes no old files below a locked one.

    A file's age does not show whether it is in use: a write to mapped memory need not change it.
    """
    with _locking, contextlib.suppress(OSError):  # the next call tries again
        for path in [path for path, file in _locked.items() if not os.fstat(file).st_nlink]:
            os.close(_locked.pop(path))
        if folder not in _locked:
            _locked[folder] = os.open(folder, os.O_RDONLY | os.O_CLOEXEC)
        fcntl.flock(_locked[folder], fcntl.LOCK_SH | fcntl.LOCK_NB)


def remove_files(config: Config) -> None:
    """Remove what a killed group has left for its next start, here and in shared memory."""
    # The host is in no pattern: each group's patterns would be compiled, and stay in a cache.
    folder = runtime_folder(config.executor.runtime_dir)
    files = [file for file in folder.iterdir() if file.name.startswith(f"{config.host}-")]
    ending = address_path("*", config.host).partition("*")[2]
    files += [Path(path) for path in glob.glob(address_path("*", "*")) if f"{ending}:" in f"{path}:"]
    for file in files:
        if file.is_dir():
            shutil.rmtree(file, ignore_errors=True)
        else:
            file.unlink(missing_ok=True)
    if (results := ResultFolder.of(config.host)) is not None:
        results.close()  # results stay while a program has unread ones
    shared_files.remove_abandoned()
