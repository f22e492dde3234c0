"""The HTTP server's socket, and uvicorn with our options.

Granian 2.8 is faster. But when embedded, it sets no TCP keep-alive, and shares a port that is already in use.
"""

from __future__ import annotations

import errno
import logging
import socket
from typing import Final

import uvicorn
from starlette.types import ASGIApp

from ray_sched.config import PAGE_PORT
from ray_sched.errors import ConfigError, PortTakenError
from ray_sched.wire.sizes import MAX_HTTP_HEAD_BYTES
from ray_sched.wire.sockets import keep_alive

MOST_PAGES: Final = 100
"""How many ports are tried, if `web.port` is the default one."""
IDLE_S: Final = 620
"""Time after which an idle connection is closed. A proxy has to close it first, or its next request may meet
our close and get status 502. Caddy keeps idle connections for 120 s, Google's load balancers for 600 s."""


def create_server(app: ASGIApp) -> uvicorn.Server:
    """Return a server for an application. Its `serve` and `run` take the socket from `listening`."""
    logging.getLogger("uvicorn.error").addFilter(_is_worth_logging)
    config = uvicorn.Config(
        app,
        # httptools is faster, but drops the body of a request with an Upgrade header.
        http="h11",
        h11_max_incomplete_event_size=MAX_HTTP_HEAD_BYTES,
        loop="asyncio",
        ws="none",
        lifespan="off",
        log_config=None,
        access_log=False,
        server_header=False,
        proxy_headers=False,
        timeout_keep_alive=IDLE_S,
        timeout_graceful_shutdown=1,
    )
    return uvicorn.Server(config)


def _is_worth_logging(record: logging.LogRecord) -> bool:
    """Return False for the two warnings about an Upgrade header, which Java sends with each request."""
    return not str(record.msg).startswith(("Unsupported upgrade request", "No supported WebSocket library"))


def listening(host: str, port: int) -> socket.socket:
    """Return a socket that listens on this port. Raises PortTakenError, ConfigError.

    If the default port is taken, for example by the page of another group, the next free one is used.
    """
    for candidate in range(port, port + (MOST_PAGES if port == PAGE_PORT else 1)):
        # Only with the protocol given does asyncio set TCP_NODELAY; without that, answers take 40 ms.
        created = socket.socket(proto=socket.IPPROTO_TCP)
        created.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        keep_alive(created)
        try:
            created.bind((host, candidate))
            created.listen()  # at once: until then, others can bind the same port
            return created
        except OSError as error:
            created.close()
            if error.errno == errno.EADDRNOTAVAIL:
                raise ConfigError(f"web.host must be an address of this machine, got {host!r}") from None
    raise PortTakenError(
        f"port {port} (web page) on {host} is in use; stop the process that `ss -ltnp` shows there, or "
        "choose another port with the setting web.port"
    )
