"""Several groups and one executor in this process, on their real ports."""

from __future__ import annotations

from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import ray_sched
from ray_sched.client import connecting
from ray_sched.client.client import Client
from ray_sched.cluster import names
from ray_sched.cluster.launch.joining import joined
from ray_sched.config import Config
from ray_sched.executor.executor_server import ExecutorServer
from tests.actors.in_process import group
from tests.waiting import WAIT_S, eventually

QUICK = {
    "executor.count": 0,
    "gossip.period_s": 0.3,
    "constants.sync_period_s": 0.5,
    "constants.reload_period_s": 0.2,
    "scheduler.executor_timeout_s": WAIT_S,
}


class Member(ExitStack):
    """A group. `close` stops it, with its executors and clients."""

    def __init__(self, host: str, folder: Path, **settings: Any) -> None:
        super().__init__()
        self.host = host
        config = Config(host=host).replace(**{**QUICK, "executor.runtime_dir": str(folder), **settings})
        self.config = joined(config) if config.join else config
        self.actors = self.enter_context(group(self.config))

    def connect(self) -> Client:
        return self.enter_context(closing(ray_sched.connect(self.host, timeout_s=WAIT_S)))

    def add_executor(self) -> ExecutorServer:
        server = ExecutorServer(self.config, 0)
        server.start()
        self.callback(self._close_shared_client)
        self.callback(server.stop)
        eventually(lambda: self.knows_executor_of(self), "the group knows its executor")
        return server

    def knows_executor_of(self, other: Member) -> bool:
        return not self.actors[names.POLICY].unknown([(other.host, 0)])

    def pinned(self) -> set[str]:
        """Return the functions that are pinned on this group's own executors, not on those of its peers."""
        executors = self.actors[names.INGRESS].status()["executors"]
        return {name for each in executors if each["ip"] == self.host for name in each["functions"]}

    def _close_shared_client(self) -> None:
        if (client := connecting._shared.pop(self.config.address, None)) is not None:
            client.is_shared = False
            client.close()
