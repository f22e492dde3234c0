"""Run the actors of a group in this process, on their real ports, without Ray."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from ray_sched.cluster import local_mode, names
from ray_sched.cluster.group import PARTS
from ray_sched.config import Config
from ray_sched.executor.executor_server import ExecutorServer
from ray_sched.ray_access import named_actors
from ray_sched.ray_access.actor_runtime import load_class
from tests.waiting import eventually
from tests.wire.fakes import FakeExecutor, PinFunction, Pusher


@contextmanager
def group(config: Config) -> Iterator[dict[str, Any]]:
    """The actors by role, without executors."""
    actors: dict[str, Any] = {}
    with local_mode.ThreadRuntime(config.group_name).installed():
        try:
            for role in (names.KVS, names.STATS, names.POLICY, names.SCHEDULER, names.GOSSIP, names.INGRESS):
                if role != names.KVS or config.has_own_store:
                    actors[role] = _start(PARTS[role], config, role)
            for actor in actors.values():
                actor.ready()
            yield actors
        finally:
            for role in reversed(actors):
                actors[role].stop()


@contextmanager
def group_with_executor(host: str, folder: Path) -> Iterator[None]:
    """Run a group with a native executor. `folder` is its runtime folder."""
    config = Config(host=host).replace(**{"executor.count": 0, "executor.runtime_dir": str(folder)})
    with group(config) as actors:
        server = ExecutorServer(config, 0)
        server.start()
        try:
            eventually(lambda: not actors[names.POLICY].unknown([(host, 0)]), "the group knows its executor")
            yield
        finally:
            server.stop()


def _start(cls: str, config: Config, role: str) -> Any:
    return local_mode.adapted(load_class(cls))(named_actors.actor_name(config.group_name, role), config)


@contextmanager
def executor(
    actors: dict[str, Any], ip: str, host: str, pusher: Pusher, **options: Any
) -> Iterator[FakeExecutor]:
    """A fake executor that the group knows. It names itself in its answers, as ours do."""

    def answer_name(executor: FakeExecutor, pin: PinFunction) -> str:
        return f"{executor.location}/{pin.name}"

    def is_known() -> bool:
        return not actors[names.POLICY].unknown([(ip, 0)])

    with FakeExecutor(ip, 0, host, pusher, name_in_answers=answer_name, **options) as executor:
        executor.report()
        eventually(is_known, "the executor is known")
        yield executor
        executor.report(running=False)
        eventually(lambda: not is_known(), "the executor is gone")
