"""Waiting for many sockets at once, and waking the thread that waits.

Linux has `epoll` and `eventfd`. macOS and Windows have neither, and only clients run there. gevent removes
`epoll`, possibly after this module was imported.
"""

from __future__ import annotations

import contextlib
import os
import select
import selectors
import socket as sockets
from collections.abc import Iterable
from typing import Any, Final, Protocol

import zmq
import zmq.backend

from ray_sched.basics.locks import new_reentrant_lock

READABLE: Final = getattr(select, "EPOLLIN", 1)
ONCE: Final = getattr(select, "EPOLLET", 0)

Socket = zmq.Socket[bytes]

_get_option: Final = zmq.backend.Socket.get
"""`socket.getsockopt` without its conversion to enumerations, which takes longer than the call."""
_EVENTS: Final = int(zmq.EVENTS)
_POLLIN: Final = int(zmq.POLLIN)


def has_epoll() -> bool:
    return hasattr(select, "epoll") and hasattr(os, "eventfd")


def has_message(socket: Socket) -> bool:
    """Return whether a message can be received. A failed receive would cost three times as much."""
    return bool(int(_get_option(socket, _EVENTS)) & _POLLIN)


def event_reader(context: zmq.Context[Socket], address: str) -> Socket:
    """Return a socket that receives the events of the monitor at an address."""
    reader: Socket = context.socket(zmq.PAIR)
    reader.rcvhwm = 0  # a full monitor would block all sockets of the context
    reader.connect(address)
    return reader


class Waker:
    """A file descriptor that is readable from `wake` to `clear`. Any thread may call `wake`, at any time."""

    def __init__(self) -> None:
        self._lock = new_reentrant_lock()  # a destructor may wake while this thread does
        """Prevents a write to a closed descriptor, whose number may be in use again."""
        self._is_closed = False
        self._pair = None if has_epoll() else sockets.socketpair()
        for end in self._pair or ():
            end.setblocking(False)
        self._fd = self._pair[0].fileno() if self._pair else os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)

    def fileno(self) -> int:
        return self._fd

    def wake(self) -> None:
        with self._lock:
            if self._is_closed:
                return
            if self._pair is None:
                os.eventfd_write(self._fd, 1)
                return
            with contextlib.suppress(BlockingIOError):  # it is readable already
                self._pair[1].send(b"1")

    def clear(self) -> None:
        try:
            if self._pair is None:
                os.eventfd_read(self._fd)
            else:
                self._pair[0].recv(1 << 16)
        except BlockingIOError:  # it is clear already
            return

    def close(self) -> None:
        with self._lock:
            if self._pair is None and not self._is_closed:
                os.close(self._fd)
            self._is_closed = True
            for end in self._pair or ():
                end.close()


class _Selector:
    """Does what `select.epoll` does for descriptors to read."""

    def __init__(self) -> None:
        self._selector = selectors.DefaultSelector()

    def register(self, fd: int, events: int) -> None:
        self._selector.register(fd, selectors.EVENT_READ)

    def unregister(self, fd: int) -> None:
        self._selector.unregister(fd)

    def poll(self, timeout: float | None) -> list[tuple[int, int]]:
        return [(key.fd, events) for key, events in self._selector.select(timeout)]

    def fileno(self) -> int:
        return -1

    def close(self) -> None:
        self._selector.close()


class _Stream(Protocol):
    def fileno(self) -> int: ...


class Readiness:
    """Finds the sockets that may have messages, at a cost that does not grow with their number.

    The file descriptor of a ZeroMQ socket becomes readable once after something happened to the socket.
    Sending or receiving resets it, even if messages are left. So the caller has to read a socket until it is
    empty, and to call `check` for sockets that it used otherwise. (See ZMQ_FD in the ZeroMQ manual.)

    A stream, such as a local channel, is found for as long as it has unread bytes.
    """

    def __init__(self, sockets: Iterable[Socket], waker: Waker) -> None:
        self._epoll = select.epoll() if has_epoll() else _Selector()
        self._by_fd: dict[int, Any] = {waker.fileno(): waker}
        self._signalling: dict[Any, None] = {}
        """The sockets whose descriptors signal only once."""
        self.unread: dict[Any, None] = {}
        """Sockets that may have messages although their descriptors are not readable."""
        for socket in sockets:
            self.add(socket)
        self._waker = waker
        self._epoll.register(waker.fileno(), READABLE)

    def fileno(self) -> int:
        """Return a descriptor that is readable when `poll` has something; -1 without `epoll`."""
        return self._epoll.fileno()

    def add(self, socket: Socket) -> None:
        self.add_signalling(socket, int(socket.getsockopt(zmq.FD)), READABLE)

    def add_signalling(self, socket: object, fd: int, events: int = READABLE | ONCE) -> None:
        """Add a socket that is found once after each event, as a ZeroMQ socket is."""
        self._by_fd[fd] = socket
        self._epoll.register(fd, events)
        self.unread[socket] = self._signalling[socket] = None

    def remove(self, socket: Socket) -> None:
        """Forget a socket that is going to be closed."""
        self._forget(socket, int(socket.getsockopt(zmq.FD)))
        del self._signalling[socket]

    def add_stream(self, stream: _Stream) -> None:
        """Add a stream. Any thread may call this."""
        self._by_fd[stream.fileno()] = stream
        self._epoll.register(stream.fileno(), READABLE)

    def remove_stream(self, stream: _Stream) -> None:
        """Forget a stream that is going to be closed."""
        self._forget(stream, stream.fileno())

    def _forget(self, socket: object, fd: int) -> None:
        del self._by_fd[fd]
        self._epoll.unregister(fd)
        self.unread.pop(socket, None)

    def check(self, socket: object) -> None:
        """Return this socket from the next `wait`."""
        self.unread[socket] = None

    def check_all(self) -> None:
        """Return all sockets whose signal may have been missed from the next `wait`."""
        self.unread.update(self._signalling)

    def wait(self, timeout_s: float | None) -> tuple[dict[Any, None], bool]:
        """Return the sockets to read, and whether the waker was woken."""
        return self.take(self._epoll.poll(0 if self.unread else timeout_s))

    def poll(self, timeout_s: float | None) -> list[tuple[int, int]]:
        """Wait as `wait` does, but change nothing, so that other threads may use the sockets meanwhile."""
        return self._epoll.poll(0 if self.unread else timeout_s)

    def take(self, polled: list[tuple[int, int]]) -> tuple[dict[Any, None], bool]:
        """Return the sockets to read after `poll`, and whether the waker was woken."""
        ready, self.unread = self.unread, {}
        for fd, _ in polled:
            try:
                ready[self._by_fd[fd]] = None
            except KeyError:  # another thread has removed it since
                continue
        if self._waker not in ready:
            return ready, False
        del ready[self._waker]
        self._waker.clear()
        return ready, True

    def close(self) -> None:
        self._epoll.close()
