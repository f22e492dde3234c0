"""Copies files of shared memory (see `shared_files`) between a program and executors on other machines.

The program listens, and executors connect to it with plain TCP: the kernel sends a file without copies, and
the Ingress never sees it. Calls name the `origin`, "IP PORT TOKEN". Nothing is encrypted, so groups with keys
send large values in their messages instead.

Requests and replies are lines. A content is a line with its size, and then its bytes.

| request | reply |
| --- | --- |
| `TOKEN hash NAME` | the file's hash: the machine may have got the same bytes for another call |
| `TOKEN get NAME` | its content |
| `TOKEN put -`, and a content | the name of the new file |
"""

from __future__ import annotations

import contextlib
import hmac
import io
import os
import secrets
import socket
import threading
from collections.abc import Iterator
from typing import Final

from ray_sched import shared_files

CONNECT_S: Final = 5.0
SILENT_S: Final = 60.0
MAX_LINE: Final = 200
CHUNK_BYTES: Final = 1 << 18
MAX_CONNECTIONS: Final = 32


class FileServer:
    """Serves the files of this process. Raises OSError if it cannot listen."""

    def __init__(self, ip: str) -> None:
        self._listener = socket.create_server((ip, 0), backlog=socket.SOMAXCONN)
        self._token = secrets.token_hex(16)
        self._room = threading.Semaphore(MAX_CONNECTIONS)
        self.origin = f"{ip} {self._listener.getsockname()[1]} {self._token}"
        threading.Thread(target=self._accept, name="files", daemon=True).start()

    def close(self) -> None:
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            self._listener.settimeout(shared_files.SPARE_S)
            while True:
                try:
                    connection, _ = self._listener.accept()
                except TimeoutError:  # this machine may have no executor that does it
                    shared_files.remove_spare()
                    continue
                self._room.acquire()
                threading.Thread(target=self._serve, args=(connection,), name="file", daemon=True).start()
        self.close()

    def _serve(self, connection: socket.socket) -> None:
        connection.settimeout(SILENT_S)
        with contextlib.suppress(OSError, ValueError), connection, connection.makefile("rb") as reader:
            token, verb, name = _line(reader).split()
            if not hmac.compare_digest(token.encode(), self._token.encode()):
                raise PermissionError
            if verb == "put":
                with shared_files.new_file() as (file, name):
                    _receive(reader, file)
                connection.sendall(f"{name}\n".encode())
            elif verb == "get" and shared_files.is_own(name):
                _send(connection, name)
            elif shared_files.is_own(name):
                connection.sendall(f"{shared_files.hash_of(name)}\n".encode())
        self._room.release()


def hash_of(origin: str, name: str) -> str:
    """Return the hash of a program's file. Raises OSError, as `get` and `put` do."""
    with _request(origin, "hash", name) as (_, reader):
        return _line(reader)


def get(origin: str, name: str, file: int) -> None:
    """Copy a program's file to an open one."""
    with _request(origin, "get", name) as (_, reader):
        _receive(reader, file)


def put(origin: str, name: str) -> str:
    """Copy a file to a program, and return its name there."""
    with _request(origin, "put", "-") as (connection, reader):
        _send(connection, name)
        return _line(reader)


@contextlib.contextmanager
def _request(origin: str, verb: str, name: str) -> Iterator[tuple[socket.socket, io.BufferedReader]]:
    ip, port, token = origin.split()
    with (
        socket.create_connection((ip, int(port)), CONNECT_S) as connection,
        connection.makefile("rb") as reader,
    ):
        connection.settimeout(SILENT_S)
        connection.sendall(f"{token} {verb} {name}\n".encode())
        yield connection, reader


def _line(reader: io.BufferedReader) -> str:
    line = reader.readline(MAX_LINE)
    if not line.endswith(b"\n"):
        raise ConnectionError("the other side has closed the connection")
    return line[:-1].decode()


def _send(connection: socket.socket, name: str) -> None:
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    with shared_files.opened(name) as (file, size):
        connection.sendall(b"%d\n" % size)
        connection.sendfile(file, 0, size)


def _receive(reader: io.BufferedReader, file: int) -> None:
    """This does not map the file, because a full memory would end the process."""
    size, done, chunk = int(_line(reader)), 0, memoryview(bytearray(CHUNK_BYTES))
    while done < size:
        count = reader.readinto(chunk[: size - done])
        if not count or os.pwrite(file, chunk[:count], done) < count:
            raise OSError("the file is incomplete")
        done += count
