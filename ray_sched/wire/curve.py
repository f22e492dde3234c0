"""CURVE, ZeroMQ's encryption and authentication, for all ports of a group.

A folder holds the keys as ZeroMQ certificates, which `ray-sched keys new NAME` makes:

    group.key  group.key_secret          the pair of the scheduler and the key-value store
    executor.key  executor.key_secret    the pair of the executors
    clients/NAME.key                     the public keys of admitted clients

A client's own folder holds `group.key`, `executor.key` and `NAME.key_secret`. A machine that has only
executors needs neither the group's secret key nor the clients' keys. Without `clients`, the clients' public
keys are beside the others, because a secret of Kubernetes has no subfolders.

Each bound port has the key pair of its process. Who may connect depends on the port, and is checked in
`authentication.py`. A process that connects has to know the port's public key. For fixed ports it follows
from the port number. Other addresses name it at their end: `tcp://127.0.0.1:6480/<64 hexadecimal digits>`.
The management node's ports have no keys.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import re
import stat
import time
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final, Literal

import zmq
from zmq.utils import z85

from ray_sched.errors import BadMessageError, ConfigError
from ray_sched.wire import ports
from ray_sched.wire.ports import CLIENTS, FROM_ALL, FROM_EXECUTORS

log = logging.getLogger(__name__)

GROUP, EXECUTOR = "group", "executor"
"""The names of the two pairs."""
KEYS_VARIABLE: Final = "RAY_SCHED_KEYS"
"""The environment variable with a client's folder."""
FOR_CLIENTS: Final = (CLIENTS, FROM_ALL)
"""The kinds of ports that admit the keys of clients."""
RELOAD_S: Final = 1.0
"""The age at which the clients' keys are read again."""

_Kind = Literal["public", "secret"]
_GROUP_PORTS: Final = frozenset(
    layout.connect - ports.CONNECT + port
    for layout in ports.LAYOUTS.values()
    for port in (
        *ports.REQUEST_PORTS,
        *ports.PUSH_PORTS,
        ports.RELAY,
        *range(ports.KVS_ROUTING, ports.KVS_ROUTING + ports.KVS_ROUTING_THREADS),
        ports.KVS_STORAGE,
    )
)
_EXECUTOR_PORTS: Final = frozenset(
    [
        *(
            base + tid
            for layout in ports.LAYOUTS.values()
            for base in layout.bases
            for tid in range(layout.threads)
        ),
        *range(ports.OWN_PORTS[0], ports.OWN_PORTS.stop),
    ]
)


@dataclass(frozen=True)
class Keys:
    """The keys that one process needs, in the text form of certificates (Z85)."""

    public: bytes
    secret: bytes
    group: bytes
    executor: bytes
    folder: str
    functions_call: bool = False
    """Whether the ports for clients admit the executors' key, too."""

    @classmethod
    def of_group(cls, folder: str, *, functions_call: bool = False) -> Keys | None:
        """Read the keys for the group's own actors; None without a folder. Raises ConfigError."""
        return replace(cls._read(folder, GROUP), functions_call=functions_call) if folder else None

    @classmethod
    def of_executor(cls, folder: str) -> Keys | None:
        """Read the keys for an executor; None without a folder. Raises ConfigError."""
        return cls._read(folder, EXECUTOR) if folder else None

    @classmethod
    def of_client(cls, folder: str | os.PathLike[str]) -> Keys:
        """Read the keys in a client's folder. Raises ConfigError."""
        try:
            own = [file.stem for file in Path(folder).iterdir() if file.suffix == ".key_secret"]
        except OSError as error:
            raise ConfigError(
                f"{folder}: cannot read this key folder ({error.strerror}): check the path, and that this "
                "Unix user owns the folder"
            ) from None
        if len(own) != 1:
            raise ConfigError(
                f"{folder}: a client's key folder must contain exactly one *.key_secret file, found "
                f"{len(own)}: create one with: ray-sched keys new NAME"
            )
        return cls._read(folder, own[0])

    @classmethod
    def _read(cls, folder: str | os.PathLike[str], own: str) -> Keys:
        pair = Path(folder) / f"{own}.key_secret"
        secret = _read_key(pair, "secret")
        group, executor = (_read_key(Path(folder) / f"{name}.key") for name in (GROUP, EXECUTOR))
        return cls(_read_key(pair), secret, group, executor, os.path.abspath(folder))

    def __repr__(self) -> str:
        return f"<keys of {self.public.decode()}>"

    def address_with_key(self, address: str) -> str:
        """Return the address of a port of this process with the process's public key."""
        return f"{address}/{z85.decode(self.public).hex()}"

    def connect(self, socket: zmq.Socket[bytes], port: int, port_key: str = "") -> None:
        """Encrypt a socket that is going to connect to a port.

        `port_key` is the hexadecimal key in the address. Raises BadMessageError if there is none and the port
        is not one of the fixed ones.
        """
        if port_key:
            server = z85.encode(bytes.fromhex(port_key))
        elif port in _GROUP_PORTS:
            server = self.group
        elif port in _EXECUTOR_PORTS:
            server = self.executor
        else:
            raise BadMessageError(f"an address with port {port} must end with the port's key")
        socket.curve_serverkey = server
        socket.curve_publickey, socket.curve_secretkey = self.public, self.secret

    def bind(self, socket: zmq.Socket[bytes]) -> None:
        """Encrypt a socket that is going to be bound. Only `Authenticator.protect` also checks its peers."""
        socket.curve_publickey, socket.curve_secretkey = self.public, self.secret
        socket.curve_server = True


def check_keys(folder: str) -> None:
    """Raise ConfigError unless a group and its executors can read their keys. "" stands for no keys."""
    Keys.of_group(folder)
    Keys.of_executor(folder)


def read_clients(keys: Keys) -> tuple[set[bytes], list[str]]:
    """Return the clients' public keys, and a message for each file that has none.

    A bad file admits nobody, and does not affect the others. Raises OSError if the process lacks resources.
    """
    folder = Path(keys.folder, CLIENTS)
    found, problems = set(), []
    try:
        files = sorted((folder if folder.is_dir() else folder.parent).iterdir())
    except OSError as error:
        return set(), [_unreadable(folder, error)]
    for file in files:
        try:
            if file.suffix == ".key":
                found.add(_key_in(file, "public"))
        except OSError as error:
            problems.append(_unreadable(file, error))
        except ValueError as error:
            problems.append(f"{file} admits no client: {error}")
    return found - {keys.group, keys.executor}, problems


def _unreadable(path: Path, error: OSError) -> str:
    """Return the message for a path, or raise the error if it says nothing about the path."""
    if error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOMEM):
        raise error
    return f"{path} admits no client: {error.strerror}"


class AdmittedKeys:
    """The public keys that may connect to the ports of a process. Those of clients may change."""

    def __init__(self, keys: Keys) -> None:
        self._keys = keys
        self._clients: set[bytes] = set()
        self._problems: list[str] = []
        self._folder_changed_ns: int | None = None
        self._stale_at = 0.0

    def has(self, admits: str, key: bytes) -> bool:
        """Return whether a key may connect to a port. `admits` is one of the four names in `ports`."""
        keys = self._keys
        if key == keys.group:
            return True
        if key == keys.executor:
            return admits in (FROM_EXECUTORS, FROM_ALL) or (admits == CLIENTS and keys.functions_call)
        return admits in FOR_CLIENTS and key in self.clients()

    def clients(self) -> set[bytes]:
        """Return the clients' keys. A new or deleted file counts at once, a changed one within RELOAD_S."""
        changed_ns = None
        with contextlib.suppress(OSError):
            changed_ns = Path(self._keys.folder, CLIENTS).stat().st_mtime_ns
        if changed_ns == self._folder_changed_ns and time.monotonic() < self._stale_at:
            return self._clients
        with contextlib.suppress(OSError):  # the next use tries again
            self._clients, problems = read_clients(self._keys)
            for problem in problems:
                if problem not in self._problems:
                    log.warning("%s", problem)
            self._problems, self._folder_changed_ns = problems, changed_ns
            self._stale_at = time.monotonic() + RELOAD_S
        return self._clients


def _is_readable_by_others(file: Path) -> bool:
    """Return whether a key file's permissions are too open.

    A file that root owns may be readable by another Unix group, because Kubernetes mounts secrets that way.
    """
    found = file.stat()
    is_from_root = found.st_uid == 0 and found.st_gid != 0
    return bool(found.st_mode & (0o037 if is_from_root else 0o077))


def _read_key(file: Path, kind: _Kind = "public") -> bytes:
    """Return a key that the process needs. Raises ConfigError."""
    try:
        if kind == "secret" and _is_readable_by_others(file):
            raise ConfigError(f"{file} can be read by others: chmod 600 {file}")
        return _key_in(file, kind)
    except (OSError, ValueError) as error:
        raise ConfigError(
            f"{file} contains no access key: {error}; create keys with: ray-sched keys new NAME"
        ) from None


def _key_in(file: Path, kind: _Kind) -> bytes:
    """Return a key of a certificate. Raises OSError or ValueError.

    `zmq.auth.load_certificate` accepts any text as a key, and misses the line after a byte order mark.
    """
    if not stat.S_ISREG(file.stat().st_mode):  # reading a pipe would block
        raise ValueError("it is not a regular file")
    text = file.read_text("utf-8-sig", "replace")
    if "\0" in text:
        raise ValueError("it is not UTF-8 text")
    line = re.search(rf"^[ \t]*{kind}-key[ \t]*=(.*)", text, re.MULTILINE)
    if line is None:
        raise ValueError(f"it has no line with {kind}-key")
    key = line[1].strip().strip("\"'").encode()
    if len(key) != 40 or not {*key} <= {*z85.Z85CHARS}:
        raise ValueError(f"its {kind}-key is not 40 characters of Z85")
    return key
