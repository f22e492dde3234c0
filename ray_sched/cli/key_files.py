"""`ray-sched keys`: creates the keys of a group and of its clients, as ZeroMQ certificates with mode 0600."""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from typing import Final

import zmq.auth

from ray_sched.errors import ConfigError
from ray_sched.wire.curve import EXECUTOR, GROUP
from ray_sched.wire.ports import CLIENTS

IGNORED: Final = ("*.key", "*.key_secret")
"""The patterns for the `.gitignore` of a folder of keys. The folder may have other files, too."""


def new(name: str, folder: Path) -> Path:
    """Create a client's keys, and those of the group and its executors if the folder has none. Raises
    ConfigError.

    Returns a folder to hand to the client, with its secret key and the two public keys that it needs. The
    group only needs the client's public key, and refuses the client without it.
    """
    if not name or not all(c.isalnum() or c in "._-" for c in name) or name.startswith("."):
        raise ConfigError(f"the name must consist of letters, digits, dots and dashes, got {name!r}")
    before = os.umask(0o077)
    try:
        clients = folder / CLIENTS
        clients.mkdir(parents=True, exist_ok=True)
        _ignore_keys(folder)
        if (clients / f"{name}.key").exists():
            raise ConfigError(f"{clients}/{name}.key exists; choose another name, or remove it first")
        for pair in (GROUP, EXECUTOR):
            if not (folder / f"{pair}.key").exists():
                zmq.auth.create_certificates(folder, pair)
        client = clients / name
        client.mkdir(exist_ok=True)
        _ignore_keys(client)
        _, secret = zmq.auth.create_certificates(clients, name)
        shutil.move(secret, client / f"{name}.key_secret")
        for pair in (GROUP, EXECUTOR):
            shutil.copy(folder / f"{pair}.key", client)
    except OSError as error:
        raise ConfigError(f"{folder}: cannot create access keys there: {error.strerror or error}") from None
    finally:
        os.umask(before)
    return client


def _ignore_keys(folder: Path) -> None:
    """Add the patterns that a folder's `.gitignore` lacks. Raises OSError."""
    with (folder / ".gitignore").open("a+", errors="replace") as file:
        file.seek(0)
        text = file.read()
        if missing := [pattern for pattern in IGNORED if pattern not in text.splitlines()]:
            line_end = "\n" if text and not text.endswith("\n") else ""
            file.write(line_end + "\n".join(missing) + "\n")
