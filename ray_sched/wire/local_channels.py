"""The channel between the Ingress and a client or an executor on its machine: one Unix socket, both ways.

ZeroMQ hands each message to a thread of its own, on both sides. That takes longer than all else in a short
call. A local channel carries the same messages, and the sending thread writes them itself.

- The Ingress listens beside its TCP ports for calls and for statuses. The names are in Linux's abstract
  namespace, so they belong to one network namespace, as the ports do, and end with their process.
- Both sides check that the other one is a process of the same user. Other peers, and all peers of a group
  with access keys, use ZeroMQ.
- A peer's first message has its own ZeroMQ address. From then on, the Ingress sends the messages for that
  address over the channel.
- As with ZeroMQ, no send waits, and messages are lost only if the connection breaks.

On the socket, a message is its length in 8 bytes, and a `Block` message with its parts.
"""

from __future__ import annotations

import contextlib
import os
import socket as sockets
import struct
import threading
import time
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Final

from google.protobuf.message import DecodeError

from ray_sched.basics.locks import new_reentrant_lock
from ray_sched.wire.calls_pb2 import Block
from ray_sched.wire.readiness import has_epoll
from ray_sched.wire.sockets import HIGH_WATER_MARK

LENGTH: Final = struct.Struct("<Q")
_as_length: Final = struct.Struct("<q").pack
READ_BYTES: Final = 1 << 16
"""The size of one read. A larger buffer would take a system call to allocate."""
WHOLE_BYTES: Final = 1 << 11
"""Linux takes a frame of this size whole or not at all, even with the smallest send buffer."""
BUFFER_BYTES: Final = 1 << 22
"""The send buffer to ask for. Linux grants at most `net.core.wmem_max`."""
BACKLOG: Final = 4096
CREDENTIALS: Final = struct.Struct("iII")
"""The process, the user and the group of a socket's peer."""

_NO_SIGNAL: Final = int(getattr(sockets, "MSG_NOSIGNAL", 0))
_DONT_WAIT: Final = int(getattr(sockets, "MSG_DONTWAIT", 0)) | _NO_SIGNAL


class LocalChannel:
    """One connection. One thread at a time may send or close it, and one at a time may receive.

    A message of more than `max_bytes` breaks the connection.
    """

    def __init__(self, socket: sockets.socket, max_bytes: int, max_unsent: int = HIGH_WATER_MARK) -> None:
        socket.setblocking(True)  # for the writer thread; all other calls have `_DONT_WAIT`
        socket.setsockopt(sockets.SOL_SOCKET, sockets.SO_SNDBUF, BUFFER_BYTES)
        self.received: deque[list[bytes]] = deque()
        """The messages that `read` has added. The caller removes them."""
        self.peer = ""
        """In the Ingress: the ZeroMQ address that the peer has named in its first message."""
        self._socket = socket
        self._max_bytes = max_bytes
        self._max_unsent = max_unsent
        self._start = b""
        """The start of the next message's length."""
        self._missing: memoryview | None = None
        """The part of a message's buffer that is still to be read."""
        self._lock = new_reentrant_lock()  # a destructor may send while this thread does
        """Guards `_unsent` against the writer thread."""
        self._unsent: deque[bytes | memoryview] = deque()
        """The frames that wait for the socket. The thread that adds the first one gets all of them sent."""
        self._writer: threading.Thread | None = None
        """The thread that sends what did not fit into the socket."""

    def fileno(self) -> int:
        return self._socket.fileno()

    # --- sending ---

    def send(self, parts: Sequence[bytes]) -> bool:
        """Send a message without waiting. Returns False if the channel is broken, or too many wait in it."""
        body = Block(items=parts).SerializeToString()
        frame = _as_length(len(body)) + body
        if self._unsent or len(frame) > WHOLE_BYTES:
            return self._send_in_parts(frame)
        try:
            self._socket.sendall(frame, _DONT_WAIT)
        except BlockingIOError:
            return self._send_in_parts(frame)
        except OSError:
            return False
        return True

    def _send_in_parts(self, frame: bytes) -> bool:
        """Send what fits into the socket, and leave the rest to the writer thread."""
        unsent = self._unsent
        with self._lock:
            if len(unsent) >= self._max_unsent:
                return False
            if unsent:
                unsent.append(frame)
                return True
            try:
                unsent.append(frame)
                try:
                    sent = self._socket.send(frame, _DONT_WAIT)
                except BlockingIOError:
                    sent = 0
                if sent == len(frame):
                    unsent.popleft()
                else:
                    unsent[0] = memoryview(frame)[sent:]
                if unsent and self._writer is None:
                    self._start_writer()
            except BaseException as error:  # after Ctrl-C, the peer may have half of the message
                unsent.clear()
                self._shut(sockets.SHUT_WR)
                if not isinstance(error, (OSError, RuntimeError)):  # the latter: no thread can start
                    raise
                return False
        return True

    def _start_writer(self) -> None:
        # The thread has a descriptor of its own, because `close` frees this one for other uses.
        socket = self._socket.dup()
        writer = threading.Thread(target=self._write, args=(socket,), name="local-channel", daemon=True)
        writer.start()
        self._writer = writer

    def _write(self, socket: sockets.socket) -> None:
        """Send what waits. Linux takes all of it in one call, so this rarely needs the GIL."""
        with socket:
            frames: list[bytes | memoryview] = []
            while frames := self._take_turn(len(frames)):
                with contextlib.suppress(OSError):  # the reader finds that the channel is broken
                    socket.sendall(frames[0] if len(frames) == 1 else b"".join(frames), _NO_SIGNAL)

    def _take_turn(self, sent: int) -> list[bytes | memoryview]:
        """Drop the `sent` frames, and return the unsent ones. If there are none, the writer thread exits."""
        with self._lock:
            for _ in range(min(sent, len(self._unsent))):
                self._unsent.popleft()
            if not self._unsent:
                self._writer = None
            return [*self._unsent]

    # --- receiving ---

    def read(self) -> bool:
        """Add the messages of one read to `received`. Returns False if the channel is broken.

        The socket stays readable while it has more.
        """
        try:
            if self._missing is not None:
                return self._read_rest(self._missing)
            data = self._socket.recv(READ_BYTES, _DONT_WAIT)
            if self._start or data[:8] != _as_length(len(data) - 8):
                return bool(data) and self._split(self._start + data)
            self.received.append(Block.FromString(data[8:]).items[:])  # usually, a read is one message
            return True
        except BlockingIOError:
            return True
        except (OSError, DecodeError):
            return False
        except BaseException:  # Ctrl-C: bytes may be lost
            self._max_bytes, self._missing = -1, None
            self._shut(sockets.SHUT_RDWR)
            raise

    def _split(self, data: bytes) -> bool:
        at, size = 0, len(data)
        while (start := at + 8) <= size:
            (length,) = LENGTH.unpack_from(data, at)
            if length > self._max_bytes:
                return False
            at = start + length
            if at > size:
                buffer = memoryview(bytearray(length))
                buffer[: size - start] = data[start:]
                self._missing = buffer[size - start :]
                break
            self.received.append(Block.FromString(data[start:at]).items[:])
        self._start = data[at:]
        return True

    def _read_rest(self, missing: memoryview) -> bool:
        count = self._socket.recv_into(missing, 0, _DONT_WAIT)
        if count < len(missing):
            self._missing = missing[count:]
            return count > 0
        self._missing = None
        self.received.append(Block.FromString(bytes(missing.obj)).items[:])
        return True

    # --- the end ---

    def _shut(self, how: int) -> None:
        """End the connection, also for forked processes. The peer then closes its side."""
        with contextlib.suppress(OSError):
            self._socket.shutdown(how)

    def wait_until_sent(self, until: float) -> None:
        """Wait for the messages that did not fit into the socket, until this monotonic time at the latest."""
        if (writer := self._writer) is not None:
            writer.join(max(0.0, until - time.monotonic()))

    def close(self) -> None:
        """Close the channel. The peer can still read what is in the socket. May be called again."""
        with self._lock:
            self._shut(sockets.SHUT_RDWR)
            self._socket.close()


class LocalListener:
    """Accepts the channels for a ZeroMQ address that this process has bound. Raises OSError."""

    def __init__(self, address: str, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._socket = sockets.socket(sockets.AF_UNIX)
        try:
            self._socket.setblocking(False)
            self._socket.bind(_name_of(address))
            self._socket.listen(BACKLOG)
        except OSError:
            self._socket.close()
            raise

    def fileno(self) -> int:
        return self._socket.fileno()

    def accept(self) -> Iterator[LocalChannel]:
        """Yield the new channels. Those for which the process has no file left wait for the next call."""
        while True:
            try:
                socket, _ = self._socket.accept()
            except OSError:
                return
            if is_same_user(socket):
                yield LocalChannel(socket, self._max_bytes)
            else:
                socket.close()

    def close(self) -> None:
        self._socket.close()


def connect(address: str, own_address: str, max_bytes: int) -> LocalChannel | None:
    """Return a channel to the Ingress at a ZeroMQ address; None if it does not run here, for this user."""
    if not has_epoll():  # another system, or gevent
        return None
    with contextlib.suppress(OSError), contextlib.ExitStack() as on_failure:
        socket = on_failure.enter_context(sockets.socket(sockets.AF_UNIX))
        socket.setblocking(False)
        socket.connect(_name_of(address))
        if is_same_user(socket):
            channel = LocalChannel(socket, max_bytes)
            channel.send([own_address.encode()])
            on_failure.pop_all()
            return channel
    return None


def process_address(executor_address: str, key: str) -> str:
    """Return the address by which one process of an executor names itself on its channel."""
    return f"{executor_address}/{key}" if key else executor_address


def _name_of(address: str) -> str:
    return f"\0ray_sched-{os.geteuid()}-{address}"


def is_same_user(socket: sockets.socket) -> bool:
    """Return whether the peer is a process of this user. Any user can bind or reach any name."""
    found = socket.getsockopt(sockets.SOL_SOCKET, sockets.SO_PEERCRED, CREDENTIALS.size)
    return bool(CREDENTIALS.unpack(found)[1] == os.geteuid())
