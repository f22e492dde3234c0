"""A program that reaches forwarded ports only, as a laptop does with `ssh -L` or `kubectl port-forward`.

It runs in a network namespace of its own. That has no network but ports on 127.0.0.1, which lead outside. So
nobody can connect to the program.
"""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence

import pytest

LISTEN = """
import os, socket, subprocess, sys
subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
number, ports, *command = sys.argv[1:]
listeners = [socket.create_server(("127.0.0.1", int(port))) for port in ports.split(",")]
parent = socket.socket(fileno=int(number))
socket.send_fds(parent, [b"listening"], [listener.fileno() for listener in listeners])
os.execvp(command[0], command)
"""
NAMESPACES = (["unshare", "--net"], ["unshare", "--net", "--user", "--map-root-user"])


def new_namespace() -> list[str]:
    """Return the command that runs others in a network namespace. Skips the test if there is none."""
    for command in NAMESPACES:
        with contextlib.suppress(FileNotFoundError):
            tried = subprocess.run([*command, "ip", "link"], capture_output=True, check=False)
            if not tried.returncode:
                return command
    pytest.skip("this user cannot create network namespaces, or `unshare` or `ip` is missing")


class Forwarder:
    """Forwards connections to one address, until they are cut."""

    def __init__(self, listener: socket.socket, to: tuple[str, int]) -> None:
        self._listener = listener
        self.port: int = listener.getsockname()[1]
        self._to = to
        self._open: list[socket.socket] = []
        self.accepted = 0
        threading.Thread(target=self._accept, daemon=True).start()

    def cut(self) -> None:
        """Break all present connections."""
        while self._open:
            with contextlib.suppress(OSError):
                self._open.pop().shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self.cut()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):  # it was closed
            while True:
                near, _ = self._listener.accept()
                self.accepted += 1
                try:
                    far = socket.create_connection(self._to)
                except OSError:
                    near.close()
                    continue
                self._open += near, far
                for end in (near, far):  # otherwise small messages wait 40 ms for an acknowledgement
                    end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                for ends in ((near, far), (far, near)):
                    threading.Thread(target=_copy, args=ends, daemon=True).start()


def _copy(source: socket.socket, to: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while content := source.recv(1 << 16):
            to.sendall(content)
    for end in (source, to):
        with contextlib.suppress(OSError):
            end.shutdown(socket.SHUT_RDWR)


@contextlib.contextmanager
def program_with_ports(
    command: Sequence[str], host: str, ports: Mapping[int, int], **environment: str
) -> Iterator[subprocess.Popen[str]]:
    """Run a program whose only network are these ports of 127.0.0.1, each with the port of `host` to which it
    leads."""
    here, there = socket.socketpair()
    with here, there:
        near = ",".join(map(str, ports))
        process = subprocess.Popen(
            [*new_namespace(), sys.executable, "-c", LISTEN, str(there.fileno()), near, *command],
            pass_fds=[there.fileno()],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env={**os.environ, **environment},
        )
        there.close()
        _, descriptors, _, _ = socket.recv_fds(here, 100, len(ports))
    forwarders = [
        Forwarder(socket.socket(fileno=descriptor), (host, port))
        for descriptor, port in zip(descriptors, ports.values(), strict=True)
    ]
    try:
        yield process
    finally:
        for forwarder in forwarders:
            forwarder.close()
        process.kill()
        process.wait()
        if process.stdout is not None:
            process.stdout.close()
