"""Pauses in the simulation of faults. They are checked where functions run, not in the table."""

from __future__ import annotations

from typing import Final

from ray_sched.core.limits.limits import ALL_JOBS, PAUSE_PREFIX
from ray_sched.core.runs.requests import RunRequest
from ray_sched.errors import RaySchedError
from ray_sched.wire import jobs_pb2, message_types
from tests.faults.simulated_limits import LIMITS
from tests.faults.simulated_programs import Program
from tests.faults.simulated_world import DAGS, Work, World, require

REPLY_S: Final = 30.0
"""Longer than any message is delayed, so that no copy of a pause arrives after its resume."""


class PauseOperator:
    """Pauses one name at a random time, and resumes it later."""

    def __init__(self, world: World, within_s: float) -> None:
        self._world = world
        self._program = Program(world, 4)
        self._name = world.rng.choice([ALL_JOBS, "f", "g", "diamond", *([*LIMITS] if world.limits else ())])
        self._is_paused = False
        """True from the reply to the pause until the resume is sent."""
        self._begun: set[str] = set()
        """The jobs of which a function has begun."""
        self.is_settled = False
        self._program.after(world.rng.random() * within_s, self._ask, True)

    def _ask(self, is_paused: bool) -> None:
        """Repeat a request until it succeeds."""

        def on_reply(reply: list[bytes] | RaySchedError) -> None:
            if isinstance(reply, RaySchedError) or reply[1]:
                self._program.after(0.5, self._ask, is_paused)
            elif is_paused:
                self._on_paused()
            else:
                self._on_resumed()

        self._is_paused = False
        message = jobs_pb2.SetPause(name=self._name, is_paused=is_paused, is_known=True)
        parts = [message.SerializeToString(), message_types.SET_PAUSE]
        self._program.send_request(0, parts, "", REPLY_S, on_reply)

    def _on_paused(self) -> None:
        world = self._world
        require(self._is_persisted(), "a pause is on the disk when its method returns", self._name)
        self._is_paused = True
        self._program.after(world.rng.choice([0.1, 2.0, 6.0]), self._resume)

    def _resume(self) -> None:
        ingress = self._world.ingress
        self._world.seen["a pause holds a call"] += ingress.handler.owner.rules.paused.get(self._name, 0)
        self._ask(False)

    def _on_resumed(self) -> None:
        require(not self._is_persisted(), "a resume is on the disk when its method returns", self._name)
        self.is_settled = True

    def _is_persisted(self) -> bool:
        return PAUSE_PREFIX + self._name in self._world.ingress.job_file.limits()

    def on_begun(self, request: RunRequest, work: Work) -> None:
        """A function begins. An executor that the Ingress has given up may still run its calls."""
        if not work.options.detached:
            return
        id = request.id.partition("/")[0]
        goes_on = work.name in DAGS and id in self._begun
        self._begun.add(id)
        functions = [each.name for each in DAGS[work.name].functions] if work.name in DAGS else []
        is_covered = self._name in (ALL_JOBS, work.name, work.options.limit, *functions)
        is_given_up = (request.owner.session, request.number) in self._world.ingress.rules.given_up
        if self._is_paused and is_covered and not (goes_on or is_given_up):
            require(False, "no job starts after its pause has returned", self._name, work)
