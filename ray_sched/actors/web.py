"""The actor with the web page and the HTTP API. No call of a Python client passes through it."""

from __future__ import annotations

import asyncio
import os
import threading
from typing import Any

from ray_sched.cluster import names
from ray_sched.cluster.actor_process import freeze_loaded_objects, prepare_process, run_or_exit
from ray_sched.config import Config
from ray_sched.runtime import spans


class WebActor:
    """The actor of the HTTP server. Raises PortTakenError or ConfigError if it cannot listen."""

    def __init__(self, config: Config) -> None:
        from ray_sched.cluster.remote_group import RemoteGroup
        from ray_sched.web.app import create_app  # see `group.PARTS`
        from ray_sched.web.group_view import GroupView
        from ray_sched.web.http_calls import HttpCalls
        from ray_sched.web.server import create_server, listening
        from ray_sched.web.tokens import group_token

        prepare_process(config, names.WEB)
        token = group_token(config)
        self._socket = listening(config.web_host, config.web.port)
        port = self._socket.getsockname()[1]
        config = config.replace(**{"web.port": port, "web.token": token})
        self._url = f"http://{config.web_url_host}:{port}/?token={config.web.token}"
        self._timeout_s = config.threads_stop_timeout_s
        self._calls = HttpCalls(config)

        def primary() -> RemoteGroup:
            return RemoteGroup(self._calls.to_primary(), config.constants.answer_timeout_s)

        view = GroupView(config.group_name, primary if config.join else None)
        self._server = create_server(create_app(config, view, self._calls))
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
        spans.flush()

    def _run(self) -> None:
        async def serve() -> None:  # no method: Ray would take the class for an async actor
            with self._calls.receiving():
                await self._server.serve([self._socket])

        asyncio.run(serve())
