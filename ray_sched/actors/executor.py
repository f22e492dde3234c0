"""The Executor actor: one executor of the wire protocol. Functions run in its programs' processes."""

from __future__ import annotations

import os
import threading
import time
from typing import Any, Final

import ray

from ray_sched.blobs import shared_files
from ray_sched.cluster import node_logs
from ray_sched.cluster.actor_process import exit_for_restart, freeze_loaded_objects, prepare_hot_process
from ray_sched.cluster.call_trace import ActorTrace, actor_trace
from ray_sched.cluster.messages import ExecutorInfo, Partner
from ray_sched.cluster.names import executor_role
from ray_sched.cluster.ray_nodes import own_labels
from ray_sched.config import Config
from ray_sched.core.catalog.releases import ReleaseLoad, ReleasePhase
from ray_sched.core.runs.run_log import MAX_RETURNED, FinishedRun
from ray_sched.executor.pool.forks import ForkServer
from ray_sched.journal.runtime_folder import runtime_folder
from ray_sched.ray_access import actor_runtime
from ray_sched.wire.kinds import CPU, app_of, is_nameless, is_release
from ray_sched.wire.ports import FIRST_PLACED

GPUS: Final = "CUDA_VISIBLE_DEVICES"


class ExecutorActor:
    """Executor thread `tid` on `ip`, by default on the address of its node.

    If its process ends, Ray restarts it. Then it has no functions, and reports what became of the
    unfinished calls. Raises PortTakenError or ConfigError if it cannot start.
    """

    CONCURRENCY_GROUPS: Final = {"watch": 16}
    """The Policy of each group always has a call waiting here. It fails when this actor dies."""

    def __init__(
        self,
        config: Config,
        tid: int,
        kind: str = CPU,
        ip: str = "",
        partner: Partner | None = None,
    ) -> None:
        self._config = config
        self._owns_process = actor_runtime.of(config.group_name).has_processes
        self._started_at = time.time()
        if partner is not None and partner.gpus is not None:
            os.environ[GPUS] = partner.gpus
        self._partner, self._gpus = partner, os.environ.get(GPUS)
        self._is_ending = False
        self._release = ReleaseLoad() if is_release(kind) else None
        self._changed = threading.Condition()
        ip = ip or ray.util.get_node_ip_address()
        prepare_hot_process(config, executor_role(ip, tid))
        if is_release(kind) and not is_nameless(kind):
            node_logs.note_process(node_logs.of_app(config.group_name, app_of(kind)))
        forks = ForkServer(config.group_name, ip, kind)
        if self._owns_process:
            forks.start()  # first, so that its imports overlap with the following ones
        from ray_sched.executor.executor_server import ExecutorServer  # see `group.PARTS`
        from ray_sched.executor.pool.processes import Launcher

        self._server = ExecutorServer(
            config,
            tid,
            kind=kind,
            ip=ip,
            labels=own_labels(),
            is_local=not self._owns_process,
            on_stuck=exit_for_restart,
            on_departed=self._leave,
            on_release=self._on_release,
            launcher=Launcher(forks, executor_role(ip, tid), _ray_variables())
            if self._owns_process
            else None,
        )
        self._has_begun = False
        if tid < FIRST_PLACED:
            self.begin()

    def begin(self) -> None:
        """Start to work. An executor that Ray has placed does so only when its Policy has seen it.

        Until then, the Policy may end it without losing a call.
        """
        if not self._has_begun:
            self._server.start()
            self._guard_memory()
            self._has_begun = True
            self._server.load_release()

    def _guard_memory(self) -> None:
        from ray_sched.code import process_objects
        from ray_sched.executor.process import memory_guard

        if not self._owns_process:
            process_objects.watch()
        else:
            folder = runtime_folder(self._config.executor.runtime_dir)
            threading.Thread(
                target=memory_guard.keep, args=(folder,), name="memory-guard", daemon=True
            ).start()
        freeze_loaded_objects()

    def want(self, functions: tuple[str, ...], is_alone: bool) -> None:
        """Set the functions with `setup` that this executor loads: see `LoadedNamelessRelease.want`."""
        self._server.want(functions, is_alone=is_alone)

    @ray.method(concurrency_group="watch")
    def watch(self, seconds: float, progress: tuple[ReleasePhase, int] | None = None) -> ExecutorInfo:
        """Long poll: return the executor's state after `seconds`.

        Returns earlier if the executor stops, or if its `ReleaseLoad.progress` differs from `progress`.
        """
        with self._changed:
            self._changed.wait_for(
                lambda: self._is_ending or (self._release and self._release.progress) != progress, seconds
            )
        server, node = self._server, ray.get_runtime_context().get_node_id()
        idle_s = server.idle_s if self._has_begun else 0.0
        address, release = (server.ip, server.tid), self._release
        return ExecutorInfo(
            address,
            node,
            os.getpid(),
            server.kind,
            idle_s,
            release,
            self._gpus,
            self._partner,
            server.cache_counts() if self._has_begun else None,
        )

    def _on_release(self, release: ReleaseLoad) -> None:
        with self._changed:
            self._release = release
            self._changed.notify_all()

    def ready(self) -> dict[str, Any]:
        """Return the executor's role, address and type."""
        server = self._server
        return {
            "role": executor_role(server.ip, server.tid),
            "address": f"{server.ip}:{server.tid}",
            "type": server.kind,
        }

    def status(self) -> dict[str, Any]:
        """Return the process id, the start as Unix time, the fields of `ready`, and the status."""
        return {"pid": os.getpid(), "started_at": self._started_at, **self.ready(), **self._server.status()}

    def depart(self, is_last: bool) -> None:
        """Leave the group: see `ExecutorServer.depart`."""
        self._server.depart(is_last)

    def drain(self) -> bool:
        """Prepare the group's stop: see `ExecutorServer.drain`."""
        return self._has_begun and self._server.drain()

    def runs_after(self, number: int, most: int = MAX_RETURNED) -> list[FinishedRun]:
        """Return the finished runs after a number: see `RunLog.after`."""
        return self._server.runs_after(number, most)

    def prints(self, call_id: str) -> list[str]:
        """Return the lines that a call has printed: see `Prints.of`."""
        return self._server.prints(call_id)

    def why(self, name: str) -> ActorTrace:
        """Return what happened here to a call, a function, or a DAG."""
        return actor_trace(self._server.about(name), (), (self._server.history.since(),))

    def stop(self) -> None:
        """Close the ports. May be called again."""
        with self._changed:
            self._is_ending = True
            self._changed.notify_all()
        self._server.stop()
        if self._owns_process:  # Ray kills this process, and its machine may get no other executor
            shared_files.remove_own()

    def _leave(self) -> None:
        def end() -> None:
            self.stop()
            if self._owns_process:
                ray.kill(ray.get_runtime_context().current_actor, no_restart=True)

        # In a thread of its own, because `stop` waits for the thread that calls this.
        threading.Thread(target=end, name="executor-leaves", daemon=True).start()


def _ray_variables() -> dict[str, str]:
    """Return the variables with which a function's use of Ray connects to this cluster."""
    context = ray.get_runtime_context()
    return {"RAY_ADDRESS": context.gcs_address, "RAY_NAMESPACE": context.namespace}
