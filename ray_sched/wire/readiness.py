"""Waiting for many ZeroMQ sockets at once, at a cost that does not grow with their number."""

from __future__ import annotations

import select
from collections.abc import Iterable
from typing import Final

import zmq
import zmq.backend

from ray_sched.wire.datagrams import AnySocket, PlainSocket

_get_option: Final = zmq.backend.Socket.get
"""`socket.getsockopt` without its conversion to enumerations, which takes longer than the call."""
_EVENTS: Final = int(zmq.EVENTS)
_POLLIN: Final = int(zmq.POLLIN)


def has_message(socket: AnySocket) -> bool:
    """Return whether a message can be received. Trying to receive costs three times as much if there
    is none."""
    if isinstance(socket, PlainSocket):
        return socket.has_message()
    return bool(int(_get_option(socket, _EVENTS)) & _POLLIN)


class Readiness:
    """Finds the sockets that may have messages.

    The file descriptor of a ZeroMQ socket becomes readable once after something happened to the socket.
    Sending or receiving resets it, even if messages are left. So the caller has to read a socket until it is
    empty, and to call `check` for sockets that it used otherwise. (See ZMQ_FD in the ZeroMQ manual.)

    A `PlainSocket` is readable as long as it has messages.
    """

    def __init__(self, sockets: Iterable[AnySocket], wake_fd: int) -> None:
        self._epoll = select.epoll()
        self._by_fd: dict[int, AnySocket] = {}
        self._to_check: dict[AnySocket, None] = {}
        self._left: set[PlainSocket] = set()
        for socket in sockets:
            self.add(socket)
        self._epoll.register(wake_fd, select.EPOLLIN)
        self._wake_fd = wake_fd

    def add(self, socket: AnySocket) -> None:
        fd = socket.fileno() if isinstance(socket, PlainSocket) else int(socket.getsockopt(zmq.FD))
        self._by_fd[fd] = socket
        self._epoll.register(fd, select.EPOLLIN)
        self._to_check[socket] = None

    def remove(self, socket: zmq.Socket[bytes]) -> None:
        """Forget a socket that is going to be closed."""
        fd = int(socket.getsockopt(zmq.FD))
        del self._by_fd[fd]
        self._epoll.unregister(fd)
        self._to_check.pop(socket, None)

    def check(self, socket: AnySocket) -> None:
        """Return this socket from the next `wait`."""
        self._to_check[socket] = None
        if socket in self._left:
            self._left.remove(socket)
            self._epoll.modify(socket.fileno(), select.EPOLLIN)

    def check_all(self) -> None:
        self._to_check.update(dict.fromkeys(self._by_fd.values()))

    def wait(self, timeout_s: float) -> tuple[list[AnySocket], bool]:
        """Return the sockets to read, and whether the wake-up descriptor is readable."""
        ready, self._to_check = self._to_check, {}
        woken = False
        for fd, _ in self._epoll.poll(0 if ready else timeout_s):
            if fd == self._wake_fd:
                woken = True
            else:
                ready[self._by_fd[fd]] = None
        return list(ready), woken

    def leave(self, socket: AnySocket) -> bool:
        """Do not return this socket until `check` is called for it. Returns whether it has a message."""
        if isinstance(socket, PlainSocket):
            self._left.add(socket)
            self._epoll.modify(socket.fileno(), 0)
            return True
        return has_message(socket)  # this resets the descriptor

    def close(self) -> None:
        self._epoll.close()
