"""Messages between processes of one user on one machine: Unix datagrams, a quarter of ZeroMQ's time.

Who listens on a ZeroMQ address may also listen at a path that is named after it. Senders try that path first.
They send over ZeroMQ where there is none, and where too much waits there. A datagram has the list of a
message's parts, written by `marshal`.
"""

from __future__ import annotations

import contextlib
import marshal
import os
import re
import socket
import stat
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import zmq

try:
    import fcntl
    import termios
except ImportError:  # Windows
    HAS_SHARED_MEMORY = False
else:
    HAS_SHARED_MEMORY = hasattr(os, "eventfd")  # macOS has neither

LARGEST_BYTES: Final = 100_000
"""Larger messages go over ZeroMQ: a datagram has to fit into the kernel's buffer."""
MAX_CONNECTED: Final = 100
"""Receivers to which a sender is connected at once. Each is an open file."""
PAUSE_S: Final = 3e-5
"""Who waited longer than this for a message probably got a single one, and need not look for more."""
MISSING_S: Final = 1.0
"""A path that was not there is tried again after this time."""
FORMAT: Final = 2
"""The format of `marshal`. It is in the paths, so that versions with other formats do not find them."""
NONE: Final = bytes(4)
"""The length of the next message if there is none, as the kernel returns it."""
EMPTY: Final = zmq.Again()
"""Making a new one takes longer than the system call."""


def shared_folder() -> Path | None:
    """Return this user's folder in shared memory; None where there is no such memory, or others may write to
    it."""
    if not HAS_SHARED_MEMORY:
        return None
    folder = Path(f"/dev/shm/ray_sched-{os.getuid()}")
    try:
        folder.mkdir(mode=0o700, exist_ok=True)
        found = folder.lstat()
    except OSError:
        return None
    is_ours = stat.S_ISDIR(found.st_mode) and found.st_uid == os.getuid() and not found.st_mode & 0o077
    return folder if is_ours else None


def address_path(kind: object, address: str) -> str:
    """Return the path of what belongs to an address; "" if there is no shared memory.

    Containers may share memory, but have other machines behind the same addresses. So the path names the
    network namespace, too.
    """
    if (folder := shared_folder()) is None:
        return ""
    try:
        namespace = re.sub(r"\D", "", os.readlink("/proc/self/ns/net"))
    except OSError:
        return ""
    return f"{folder}/{kind}-{namespace}-{address}"


class PlainSocket:
    """Carries messages of a ZeroMQ socket without ZeroMQ. It is readable as long as it has messages."""

    def fileno(self) -> int:
        raise NotImplementedError

    def has_message(self) -> bool:
        raise NotImplementedError

    def receive(self) -> list[bytes]:
        """Return the parts of the next message. Raises zmq.Again if there is none."""
        raise NotImplementedError

    def send(self, address: str, parts: Sequence[bytes]) -> bool:
        """Send a message to a ZeroMQ address; returns False if it was not taken."""
        raise NotImplementedError

    def reaches(self, address: str) -> bool:
        """Return whether the address may take a message later."""
        raise NotImplementedError

    def close(self, linger_ms: int = 0) -> None:
        raise NotImplementedError


class DatagramSocket(PlainSocket):
    """Receives what is sent to a ZeroMQ address on this machine."""

    def __init__(self, address: str) -> None:
        """Raises OSError where nothing can listen there."""
        self.path = address_path(FORMAT, address.removeprefix("tcp://"))
        if not self.path:
            raise OSError("there is no shared memory")
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self.path)  # who has the ZeroMQ address has the path
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        try:
            self._socket.bind(self.path)
        except OSError:
            self._socket.close()
            raise
        self._sender: DatagramSender | None = None

    def fileno(self) -> int:
        return self._socket.fileno()

    def has_message(self) -> bool:
        return fcntl.ioctl(self._socket, termios.FIONREAD, NONE) != NONE

    def receive(self) -> list[bytes]:
        try:
            message = self._socket.recv(LARGEST_BYTES)
        except BlockingIOError:
            raise EMPTY.with_traceback(None) from None
        try:
            parts = marshal.loads(message)
        except (EOFError, ValueError, TypeError):
            return [message]
        return parts if type(parts) is list else [message]

    def send(self, address: str, parts: Sequence[bytes]) -> bool:
        self._sender = self._sender or DatagramSender()
        return self._sender.send(address, parts)

    def reaches(self, address: str) -> bool:
        return self._sender is not None and self._sender.reaches(address)

    def close(self, linger_ms: int = 0) -> None:
        """Free the path. Nothing lingers: what was sent is received already."""
        with contextlib.suppress(OSError):
            os.unlink(self.path)
        self._socket.close()
        if self._sender is not None:
            self._sender.close()


AnySocket = zmq.Socket[bytes] | PlainSocket


class DatagramSender:
    """Sends to processes of this user on this machine."""

    def __init__(self) -> None:
        self._prefix = address_path(FORMAT, "")
        self._sockets: dict[str, socket.socket] = {}
        self._missing: dict[str, float] = {}
        """Addresses without a path, and until when that is believed."""

    def send(self, address: str, parts: Sequence[bytes]) -> bool:
        """Send a message to a ZeroMQ address; returns False if it has to go over ZeroMQ."""
        to = self._sockets.get(address) or self._connect(address)
        if to is None:
            return False
        message = marshal.dumps([*parts], FORMAT)
        if len(message) > LARGEST_BYTES:
            return False
        while to is not None:
            try:
                to.send(message)
                return True
            except BlockingIOError:
                return False
            except OSError:  # the receiver is gone; perhaps there is a new one
                self._sockets.pop(address).close()
                to = self._connect(address)
        return False

    def _connect(self, address: str) -> socket.socket | None:
        missing = self._missing.get(address)
        if not self._prefix or (missing is not None and time.monotonic() < missing):
            return None
        if len(self._sockets) >= MAX_CONNECTED:
            self.close()
        to = None
        try:
            to = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
            to.connect(self._path(address))
        except OSError:
            if to is not None:
                to.close()
            self._missing[address] = time.monotonic() + MISSING_S
            return None
        self._sockets[address] = to
        return to

    def reaches(self, address: str) -> bool:
        """Return whether a process on this machine listens at a ZeroMQ address."""
        return os.path.exists(self._path(address))

    def _path(self, address: str) -> str:
        return self._prefix + address.removeprefix("tcp://").partition("+")[0]  # see `lines.py`

    def close(self) -> None:
        """Close the connections. The next message opens a new one."""
        while self._sockets:
            self._sockets.popitem()[1].close()

    __del__ = close  # a reply may be sent after `DatagramSocket.close`
