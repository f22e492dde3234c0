"""Small messages between a client and a group on another machine: lines, which are plain TCP connections.

ZeroMQ hands each message to a thread of its own, on both sides. A line is written and read by the thread
that has the message.

Only clients listen for lines, so a group has no further port. A client's address names its port for them:
`tcp://IP:PORT+LINE_PORT`. As with datagrams, senders use ZeroMQ while they have no line, and where too much
waits in it.

Who accepts a line sends `GREETING`. After that, each message is a `HEAD` and its parts.
"""

from __future__ import annotations

import contextlib
import os
import select
import socket
import struct
import time
from collections import deque
from collections.abc import Sequence
from typing import Final

from ray_sched.wire.datagrams import EMPTY, LARGEST_BYTES, PlainSocket

LINES: Final = "lines"
"""Follows the versions in the reply to a connect request if the group opens lines."""
WANTS_LINES: Final = b"ray_sched:lines "
"""A connect request that begins with this asks for a line for each port of calls. Then come the client's
address and a secret. The first message on each line has one part: the secret, a space, and the port."""
GREETING: Final = b"ray_sched lines 1\n"
MAX_LINES: Final = 100
"""Each is an open file."""
AGAIN_S: Final = 5.0
"""A line that was refused or closed is opened again after this time."""
BUFFER_BYTES: Final = 200_000
"""Linux doubles it, and calls a socket writable while a third is free. So the largest message fits."""
MAX_PARTS: Final = 5
HEAD: Final = struct.Struct(f"<B{MAX_PARTS}I")
"""The number of parts, and their lengths."""
_NO_LENGTHS: Final = (0,) * MAX_PARTS
TURNS: Final = 8
"""The line that had the last message is read first, so many times. That saves a system call."""


class _Line:
    def __init__(self, connection: socket.socket, name: str = "", first: Sequence[bytes] = ()) -> None:
        connection.setblocking(False)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, BUFFER_BYTES)
        self.socket = connection
        self.name = name
        self.first = first
        """The message that follows the greeting."""
        self.is_greeted = not name
        self.unread = b""
        """The beginning of the next message."""
        self.state = select.poll()
        self.state.register(connection, select.POLLOUT | select.POLLRDHUP)
        self.has_room = [(connection.fileno(), select.POLLOUT)]
        """What `state` returns if a message can be sent."""


class Lines(PlainSocket):
    """The lines of one sender or receiver, by name. Not thread-safe.

    A line that is opened here has the client's address as its name. An accepted one is named by its first
    message, if that has one part.
    """

    def __init__(self, listen_at: str = "") -> None:
        """`listen_at` is an IP address. Raises OSError, also on other systems than Linux."""
        if not hasattr(os, "eventfd"):
            raise OSError("lines need Linux")
        self._lines: dict[int, _Line] = {}
        """By file descriptor."""
        self._named: dict[str, _Line] = {}
        self._closed_at: dict[str, float] = {}
        self._messages: deque[list[bytes]] = deque()
        self._latest: _Line | None = None
        self._turns = 0
        with contextlib.ExitStack() as files:
            self._epoll = files.enter_context(select.epoll())
            self._left = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
            """Keeps `fileno` readable while messages are left that were read together with another one."""
            files.callback(os.close, self._left)
            self._epoll.register(self._left, select.EPOLLIN)
            if listen_at:
                self._listener = files.enter_context(socket.create_server((listen_at, 0)))
                self._listener.setblocking(False)
                self._epoll.register(self._listener, select.EPOLLIN)
            self._files = files.pop_all()

    @property
    def port(self) -> int:
        return int(self._listener.getsockname()[1])

    def fileno(self) -> int:
        return self._epoll.fileno()

    def reaches(self, address: str) -> bool:
        return address in self._named

    def open(self, address: str, first: Sequence[bytes] = ()) -> None:
        """Begin to connect to a client, unless there is a line to it, or there are too many."""
        if address in self._named or time.monotonic() < self._closed_at.get(address, -AGAIN_S) + AGAIN_S:
            return
        self._poll()  # lines of clients that have ended make room
        ip, _, ports = address.removeprefix("tcp://").partition(":")
        self._note_closed(address)
        with contextlib.suppress(OSError, OverflowError, ValueError), contextlib.ExitStack() as opened:
            socket.inet_pton(socket.AF_INET, ip)  # looking up a name would block
            if len(self._lines) < MAX_LINES:
                line = _Line(opened.enter_context(socket.socket()), address, first)
                line.socket.connect_ex((ip, int(ports.partition("+")[2])))
                self._add(line)
                self._named[address] = line
                opened.pop_all()

    def send(self, address: str, parts: Sequence[bytes]) -> bool:
        """Send a message on the line of that name; returns False if it has to go over ZeroMQ."""
        line = self._named.get(address)
        if line is None or sum(lengths := [*map(len, parts)]) > LARGEST_BYTES:
            return False
        state = line.state.poll(0)
        if state != line.has_room or not line.is_greeted:
            self._read(line)  # the greeting, or the end
            if state != line.has_room or not line.is_greeted:
                return False
        message = HEAD.pack(len(parts), *lengths, *_NO_LENGTHS[len(parts) :]) + b"".join(parts)
        try:
            if line.socket.send(message) == len(message):
                return True
        except BlockingIOError:
            return False
        except OSError:
            pass
        self._remove(line)  # the other side drops half a message
        return False

    def has_message(self) -> bool:
        if not self._messages:
            self._poll()
        return bool(self._messages)

    def receive(self) -> list[bytes]:
        messages = self._messages
        if not messages:
            self._turns += 1
            if self._latest is not None and self._turns % TURNS:
                self._read(self._latest, takes=1)
        if not messages:
            self._poll(takes=1)
            if not messages:
                raise EMPTY.with_traceback(None)
        return messages.popleft()

    def close(self, linger_ms: int = 0) -> None:
        """The kernel goes on sending what waits in the lines."""
        while self._lines:
            self._lines.popitem()[1].socket.close()
        self._named.clear()
        self._files.close()

    def _poll(self, takes: int = 0) -> None:
        for fd, _ in self._epoll.poll(0, MAX_LINES):
            if (line := self._lines.get(fd)) is not None:
                self._read(line, takes)
            elif fd == self._left:
                os.eventfd_read(fd)
            else:
                self._accept()
        if len(self._messages) > takes:  # also if it was reset just now
            os.eventfd_write(self._left, 1)

    def _accept(self) -> None:
        with contextlib.suppress(OSError), contextlib.ExitStack() as accepted:
            connection = accepted.enter_context(self._listener.accept()[0])
            if len(self._lines) < MAX_LINES:
                line = _Line(connection)
                connection.send(GREETING)
                self._add(line)
                accepted.pop_all()

    def _read(self, line: _Line, takes: int = 0) -> None:
        """Take the messages that have arrived. Close the line at its end, and if it has anything else.

        `takes` is the number of messages that the caller takes at once.
        """
        try:
            arrived = line.socket.recv(LARGEST_BYTES)
            if not arrived:
                raise EOFError
            self._latest = line
            line.unread = self._split(line, line.unread + arrived)
        except BlockingIOError:
            pass
        except (OSError, EOFError, ValueError):
            self._remove(line)
        if len(self._messages) > takes:
            os.eventfd_write(self._left, 1)

    def _split(self, line: _Line, content: bytes) -> bytes:
        """Take the whole messages, and return the rest. Raises ValueError."""
        at = 0
        if not line.is_greeted:
            if not content.startswith(GREETING):
                raise ValueError("no greeting")
            line.is_greeted, at = True, len(GREETING)
            if line.first:
                self.send(line.name, line.first)
        while at + HEAD.size <= len(content):
            count, *lengths = HEAD.unpack_from(content, at)
            if not 0 < count <= MAX_PARTS or (size := sum(lengths[:count])) > LARGEST_BYTES:
                raise ValueError("no message")
            if at + HEAD.size + size > len(content):
                break
            at, parts = at + HEAD.size, []
            for length in lengths[:count]:
                parts.append(content[at : (at := at + length)])
            if len(parts) > 1:
                self._messages.append(parts)
            elif not line.name:
                line.name = parts[0].decode(errors="replace")
                self._named[line.name] = line
        return content[at:]

    def _add(self, line: _Line) -> None:
        self._epoll.register(line.socket, select.EPOLLIN)
        self._lines[line.socket.fileno()] = line

    def _remove(self, line: _Line) -> None:
        line.is_greeted, self._latest = False, None
        if self._lines.pop(line.socket.fileno(), None) is None:
            return
        if self._named.get(line.name) is line:
            del self._named[line.name]
            self._note_closed(line.name)
        self._epoll.unregister(line.socket)  # closing is not enough after a fork
        line.socket.close()

    def _note_closed(self, address: str) -> None:
        if len(self._closed_at) > 100 * MAX_LINES:
            self._closed_at.clear()
        self._closed_at[address] = time.monotonic()
