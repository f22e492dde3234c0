"""A group in this process, beside fakes of Cloudburst programs."""

from __future__ import annotations

from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any
from unittest import mock

import ray_sched
from ray_sched.client.peers.capabilities import Peer
from ray_sched.cluster import names
from ray_sched.cluster.group import PARTS
from ray_sched.config import Config
from ray_sched.executor.executor_server import ExecutorServer
from ray_sched.wire import ports
from tests.actors import in_process
from tests.actors.in_process import group
from tests.addresses import module_addresses
from tests.waiting import eventually
from tests.wire.fakes import FakeExecutor, FakeManagement, Mailbox, Pusher
from tests.wire.fakes import messages as m

HOST, MANAGEMENT, CLOUDBURST = module_addresses(__name__, 3)


class Neighbours:
    """A group with a management node and a Cloudburst scheduler, and at first without executors."""

    def __init__(self, stack: ExitStack, folder: Path) -> None:
        self.stack = stack
        self.config = Config(host=HOST, mgmt=MANAGEMENT).replace(
            **{
                "executor.count": 0,
                "executor.runtime_dir": str(folder),
                "executor.scheduler_ips": (CLOUDBURST, HOST),
                "constants.status_period_s": 0.1,
                "constants.stats_period_s": 0.1,
                "constants.flush_period_s": 0.05,
                "constants.sync_period_s": 0.2,
                "scheduler.executor_timeout_s": 600.0,  # fake executors send no heartbeats
            }
        )
        self.pusher = stack.enter_context(closing(Pusher()))
        self.management = stack.enter_context(closing(FakeManagement(MANAGEMENT)))
        binds = {
            "status": ports.tcp(CLOUDBURST, ports.STATUS),
            "continuation": ports.tcp(CLOUDBURST, ports.CONTINUATION),
        }
        self.scheduler = stack.enter_context(Mailbox(binds, parsers={"status": m.ThreadStatus.FromString}))
        self.actors = stack.enter_context(group(self.config))
        self.client = stack.enter_context(closing(ray_sched.connect(HOST)))

    def connect_before_cloudburst_joins(self) -> None:
        """Replace `client` by one that takes the group for one without Cloudburst programs."""
        with mock.patch("ray_sched.client.connecting.peer_of", return_value=Peer()):
            self.client = self.stack.enter_context(closing(ray_sched.connect(HOST)))

    def native_executor(self, tid: int = 0, **options: Any) -> ExecutorServer:
        executor = ExecutorServer(self.config, tid, **options)
        executor.start()
        self.stack.callback(executor.stop)
        self._await(HOST, tid)
        return executor

    def cloudburst_executor(self, tid: int = 0, pusher: Pusher | None = None, **options: Any) -> FakeExecutor:
        executor = self.stack.enter_context(
            FakeExecutor(CLOUDBURST, tid, HOST, pusher or self.pusher, **options)
        )
        executor.report()
        self._await(CLOUDBURST, tid)
        return executor

    def await_reports(self) -> None:
        """Let some periods pass. Raises what the management node would end with."""
        self.management.wait_for_statistics(len(self.management.mailbox.all("statistics")) + 8)

    def _await(self, ip: str, tid: int) -> None:
        eventually(lambda: not self.actors[names.POLICY].unknown([(ip, tid)]), "the executor is known")


def restart_scheduler(neighbours: Neighbours) -> Any:
    """Return what the new Scheduler says when it is ready."""
    actors = neighbours.actors
    actors[names.SCHEDULER].stop()
    scheduler = in_process._start(PARTS[names.SCHEDULER], neighbours.config, names.SCHEDULER)
    actors[names.SCHEDULER] = scheduler
    facts = scheduler.ready()
    scheduler._dags.reconcile()
    actors[names.INGRESS].learn(scheduler.whole_update())
    return facts
