"""The actor with the web page and the HTTP API. No call of a Python client passes through it."""

from __future__ import annotations

import asyncio
import errno
import os
import socket
import threading
from typing import Any, Final, cast

import uvicorn

from ray_sched.cluster import names
from ray_sched.cluster.actor_process import freeze_loaded_objects, prepare_process, run_or_exit
from ray_sched.config import PAGE_PORT, Config
from ray_sched.errors import ConfigError, PortTakenError
from ray_sched.web.app import create_app
from ray_sched.web.group_view import GroupView
from ray_sched.web.http_calls import HttpCalls
from ray_sched.web.short_requests import ShortRequests

MOST_PAGES: Final = 100
"""How many ports are tried, if `web.port` is the default one."""


class WebActor:
    """Raises PortTakenError or ConfigError if it cannot listen."""

    def __init__(self, config: Config) -> None:
        prepare_process(config, names.WEB)
        host = config.web_host
        self._socket = listening(host, config.web.port)
        port = self._socket.getsockname()[1]
        config = config.replace(**{"web.port": port})
        self._url = f"http://{host}:{port}/?token={config.web.token}"
        self._timeout_s = config.threads_stop_timeout_s
        self._calls = HttpCalls(config)
        app = create_app(config, GroupView(config.group_name), self._calls)
        self._server = uvicorn.Server(
            uvicorn.Config(
                app,
                http=cast(Any, ShortRequests(app, self._calls, config.scheduler.max_message_bytes)),
                log_config=None,
                access_log=False,
                server_header=False,
                proxy_headers=False,
                ws="none",
                lifespan="off",
                timeout_graceful_shutdown=1,
            )
        )
        self._thread = threading.Thread(target=run_or_exit, args=(self._run,), name="web", daemon=True)
        self._thread.start()
        freeze_loaded_objects()

    def ready(self) -> dict[str, Any]:
        """Return the address of the page, with its token."""
        return {"url": self._url}

    def status(self) -> dict[str, Any]:
        return {"pid": os.getpid(), **self.ready()}

    def stop(self) -> None:
        """Free the port. Can be called again."""
        self._server.should_exit = True
        self._thread.join(self._timeout_s)
        self._calls.close()

    def _run(self) -> None:
        async def serve() -> None:
            with self._calls.receiving():
                await self._server.serve([self._socket])

        asyncio.run(serve())


def listening(host: str, port: int) -> socket.socket:
    """Return a socket that listens on this port. Where the default one is taken, for example by the page of
    another group, it is the next free one. Raises PortTakenError, ConfigError."""
    for candidate in range(port, port + (MOST_PAGES if port == PAGE_PORT else 1)):
        # Only with the protocol given does asyncio set TCP_NODELAY; without that, answers take 40 ms.
        created = socket.socket(proto=socket.IPPROTO_TCP)
        created.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            created.bind((host, candidate))
            created.listen()  # at once: until then, others can bind the same port
            return created
        except OSError as error:
            created.close()
            if error.errno == errno.EADDRNOTAVAIL:
                raise ConfigError(
                    f"web.host = {host!r} is not allowed; it must be an address of this machine"
                ) from None
    raise PortTakenError(
        f"port {port} (web page) on {host} is taken; stop the process that `ss -ltnp` shows there, or choose "
        "another port with the setting web.port"
    )
