"""Copies files of shared memory (see `shared_files`) between a program and executors on other machines.

The program listens, and executors connect to it over TCP, without ZeroMQ: the kernel sends a file without
copies, and the Ingress never sees it. Calls name the `origin`, "IP PORT TOKEN". Nothing is encrypted, so
groups with keys send large values in their messages instead.

Requests and replies are lines. A content is a line with its size, and then its bytes.

| request | reply |
| --- | --- |
| `TOKEN hash NAME` | two lines with `Hashes`: the machine may have got the same bytes for another call |
| `TOKEN get NAME` | its content |
| `TOKEN put -`, and a content | the name of the new file |
"""

from __future__ import annotations

import contextlib
import hmac
import os
import secrets
import select
import socket
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final, NamedTuple

with contextlib.suppress(ImportError):  # as in `shared_files`
    import fcntl

from ray_sched.blobs import shared_files
from ray_sched.wire.sockets import keep_alive

CONNECT_S: Final = 5.0
SILENT_S: Final = 60.0
MAX_LINE: Final = 1000
CHUNK_BYTES: Final = 1 << 20
MAX_CONNECTIONS: Final = 32
MAX_SAMPLES: Final = 16
PAUSE_S: Final = 0.1
"""Time before the next attempt to accept a connection, after one has failed."""


class Hashes(NamedTuple):
    sample: str
    """The hash of a sample of a file."""
    gone: list[str]
    """Hashes of the samples of earlier files whose arrays the program no longer has."""
    whole: Callable[[], str]
    """Waits for the hash of the whole file."""


class FileServer:
    """Serves the files of this process. Raises OSError if it cannot listen."""

    def __init__(self, ip: str) -> None:
        self._listener = socket.create_server((ip, 0), backlog=socket.SOMAXCONN)
        self._listener.settimeout(shared_files.SPARE_S)
        self._is_closed = False
        self._token = secrets.token_hex(16)
        self._room = threading.Semaphore(MAX_CONNECTIONS)
        self._sources: dict[str, weakref.ref[Any] | None] = {}
        """The source objects of the latest files that executors have requested, by the hash of a sample."""
        self.origin = f"{ip} {self._listener.getsockname()[1]} {self._token}"
        threading.Thread(target=self._accept, name="files", daemon=True).start()

    def close(self) -> None:
        self._is_closed = True
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self) -> None:
        while not self._is_closed:
            self._room.acquire()
            try:
                with contextlib.ExitStack() as accepted:
                    connection = accepted.enter_context(self._listener.accept()[0])
                    threading.Thread(target=self._serve, args=(connection,), name="file", daemon=True).start()
                    accepted.pop_all()
            except (OSError, RuntimeError) as error:  # the process may be out of files or threads for a while
                self._room.release()
                if isinstance(error, TimeoutError):  # this machine may have no executor that does it
                    with contextlib.suppress(OSError):
                        shared_files.remove_spare()
                time.sleep(PAUSE_S)

    def _serve(self, connection: socket.socket) -> None:
        with contextlib.suppress(OSError, ValueError), connection:
            _prepare(connection)
            token, verb, name = _line(connection).split()
            if not hmac.compare_digest(token.encode(), self._token.encode()):
                raise PermissionError
            if verb == "put":
                with shared_files.new_file() as (file, name):
                    _receive(connection, file)
                connection.sendall(f"{name}\n".encode())
            elif verb == "get" and shared_files.is_own(name):
                _send(connection, name)
            elif shared_files.is_own(name):
                connection.sendall(f"{self._samples(name)}\n".encode())
                connection.sendall(f"{shared_files.hash_of(name)}\n".encode())
        self._room.release()

    def _samples(self, name: str) -> str:
        """Return `sample` and `gone` of `Hashes`."""
        sample, in_calls = shared_files.sample_of(name), set(map(id, shared_files.sources.copy().values()))
        earlier = [each for each in self._sources.items() if each[0] != sample][-MAX_SAMPLES:]
        self._sources = dict([*earlier, (sample, shared_files.sources.get(name))])
        gone = [
            each for each, source in earlier if source and source() is None and id(source) not in in_calls
        ]
        return " ".join([sample, *gone])


@contextlib.contextmanager
def hashes_of(origin: str, name: str) -> Iterator[Hashes]:
    """Fetch the hashes of a program's file. Raises OSError, as `get` and `put` do."""
    with _request(origin, "hash", name) as connection:
        sample, *gone = _line(connection).split()
        yield Hashes(sample, gone, partial(_line, connection))


def get(origin: str, name: str, file: int) -> None:
    """Copy a program's file to an open one."""
    with _request(origin, "get", name) as connection:
        _receive(connection, file)


def put(origin: str, name: str) -> str:
    """Copy a file to a program, and return its name there."""
    with _request(origin, "put", "-") as connection:
        _send(connection, name)
        return _line(connection)


@contextlib.contextmanager
def _request(origin: str, verb: str, name: str) -> Iterator[socket.socket]:
    ip, port, token = origin.split()
    with socket.create_connection((ip, int(port)), CONNECT_S) as connection:
        _prepare(connection)
        connection.sendall(f"{token} {verb} {name}\n".encode())
        yield connection


def _prepare(connection: socket.socket) -> None:
    connection.settimeout(SILENT_S)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    keep_alive(connection)


def _line(connection: socket.socket) -> str:
    """Leave what follows the line in the socket."""
    line = b""
    while not line.endswith(b"\n"):
        arrived = connection.recv(MAX_LINE, socket.MSG_PEEK)
        if not arrived or len(line) > MAX_LINE:
            raise ConnectionError("the other side has sent no line")
        line += connection.recv(arrived.find(b"\n") + 1 or len(arrived))
    return line[:-1].decode()


def _send(connection: socket.socket, name: str) -> None:
    with shared_files.opened(name) as (file, size):
        connection.sendall(b"%d\n" % size)
        connection.sendfile(file, 0, size)


def _receive(connection: socket.socket, file: int) -> None:
    """Through a pipe, the kernel copies the bytes only once. A mapping of the file is slower."""
    size, done, arrivals = int(_line(connection)), 0, select.poll()
    arrivals.register(connection, select.POLLIN)
    pipe_out, pipe_in = os.pipe()
    try:
        with contextlib.suppress(OSError):  # the user may have too many large pipes
            fcntl.fcntl(pipe_in, fcntl.F_SETPIPE_SZ, CHUNK_BYTES)
        while done < size:
            if not arrivals.poll(SILENT_S * 1000):
                raise TimeoutError("the other side sends no more")
            end = done + os.splice(connection.fileno(), pipe_in, size - done)
            if end == done:
                raise ConnectionError("the file is incomplete")
            while done < end:
                done += os.splice(pipe_out, file, end - done, offset_dst=done)
    finally:
        os.close(pipe_out)
        os.close(pipe_in)
