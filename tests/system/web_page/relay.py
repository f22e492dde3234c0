"""A TCP relay that can stall, as an SSH tunnel does."""

from __future__ import annotations

import contextlib
import socket
import socketserver
import threading
from collections.abc import Iterator
from urllib.parse import urlsplit


class Relay(socketserver.ThreadingTCPServer):
    """Passes on bytes while `is_open` is set. It delivers the others later, even if their sender left."""

    daemon_threads = True

    def __init__(self, url: str) -> None:
        super().__init__(("127.0.0.1", 0), _Connection)
        parts = urlsplit(url)
        self.target = parts.hostname or "", parts.port or 0
        self.url = parts._replace(netloc=f"127.0.0.1:{self.server_address[1]}").geturl()
        self.is_open = threading.Event()
        self.is_open.set()
        self.answers: list[bytes] = []

    def copy(self, source: socket.socket, sink: socket.socket, copied: list[bytes]) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                self.is_open.wait()
                copied.append(data)
                sink.sendall(data)


class _Connection(socketserver.BaseRequestHandler):
    server: Relay

    def handle(self) -> None:
        relay = self.server
        with contextlib.suppress(OSError), socket.create_connection(relay.target) as target:
            back = threading.Thread(
                target=relay.copy, args=(target, self.request, relay.answers), daemon=True
            )
            back.start()
            relay.copy(self.request, target, [])
            back.join(2)  # the server gets time for a request whose browser has left
            target.shutdown(socket.SHUT_RDWR)


@contextlib.contextmanager
def relayed(url: str) -> Iterator[Relay]:
    with Relay(url) as relay:
        threading.Thread(target=relay.serve_forever, daemon=True).start()
        try:
            yield relay
        finally:
            relay.is_open.set()
            relay.shutdown()
