"""The reports of a program's process: its runs go to the Ingress, and everything else to the actor."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from ray_sched.executor.base import ExecutorBase
from ray_sched.executor.io.reports import Reports
from ray_sched.executor.pool.control import ControlChannel, ProcessSpec, ToActor
from ray_sched.executor.pool.turn import TurnLock
from ray_sched.journal.journal_file import Journal
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import internal_pb2 as internal
from ray_sched.wire.local_channels import LocalChannel


class Actor(NamedTuple):
    """What a program's process has of its executor's actor."""

    spec: ProcessSpec
    channel: ControlChannel
    turn: TurnLock


class ProcessReports(Reports):
    def __init__(
        self, base: ExecutorBase, journal: Journal, actor: Actor, on_channel: Callable[[LocalChannel], None]
    ) -> None:
        super().__init__(base, journal, on_channel=on_channel, replaces_process=False)
        self._actor = actor.channel
        self.outcomes.join(actor.spec.sessions)

    def _tell_actor(self, method: str, *arguments: object) -> None:
        self._actor.send(ToActor.REPORT, method, arguments)

    def one_shot_ended(self) -> None:
        self.status()
        self._tell_actor("status")

    def set_stateless(self, stateless: dict[str, int]) -> None:
        if stateless != self._stateless:
            self._stateless = stateless
            self._tell_actor("set_stateless", stateless)
            self._tell_actor("status")

    def answer_pin(
        self, pin: internal.PinFunction, success: bool, error: cb.CloudburstError, reason: str = ""
    ) -> None:
        refusal = cb.NO_CLOUDBURST_ERROR if success else error or cb.NO_RESOURCES
        self._actor.send(ToActor.ANSWER, int(pin.response_address), (refusal, reason))

    def period(self, now: float, blobs: Sequence[str] = ()) -> None:
        with self._lock:
            self._repeat_state(0.0, ())

    def function_ran(self, name: str, runtime_s: float) -> None:
        self._tell_actor("function_ran", name, runtime_s)

    def dag_ended(self, name: str, runtime_s: float) -> None:
        if self.has_mgmt:
            self._tell_actor("dag_ended", name, runtime_s)

    def misplaced(self, function: str, key: str, messages: Sequence[tuple[str, bytes]]) -> None:
        self._actor.send(ToActor.MISPLACED, function, key, messages)

    def close(self, linger_ms: int) -> None:
        with self._lock:
            if self.outcomes.has_ended and not self._closed:
                self.has_exited = True
                self.status()
            super().close(linger_ms)
