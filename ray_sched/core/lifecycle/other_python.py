"""Holds the jobs whose executor has found bytecode of another version of Python in their code or arguments.

Such a job uses no attempt, and has no timer: another try would only take a slot of its limit. It is tried
again when one of its functions changes, after a restart, and on `run_now`.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from ray_sched.core.call_data import CallData
from ray_sched.core.calls.call import Call, Target
from ray_sched.core.calls.states import Delayed
from ray_sched.core.catalog.known_functions import KnownFunctions
from ray_sched.core.catalog.registry import dag_of_arguments
from ray_sched.core.lifecycle.attempts import Attempts

UNUSED_S: Final = 60.0
"""A function without waiting jobs is forgotten after this time. Until then, its runs may still come back."""


@dataclass
class _Waiting:
    """The jobs of one function or DAG."""

    version: object
    since: float
    """A run that was sent from then on has had this `version`."""
    jobs: dict[Call, Delayed] = field(default_factory=dict)
    """An entry counts only while its job is in this state."""

    def has_jobs(self) -> bool:
        return any(job.state is state for job, state in self.jobs.items())


class OtherPythonJobs:
    def __init__(self, data: CallData, known: KnownFunctions, attempts: Attempts) -> None:
        self._delays = data.delays
        self._dag_runs = data.dag_runs
        self._plans = data.plans
        self._known = known
        self._attempts = attempts
        self._waiting: dict[Target, _Waiting] = {}

    def may_wait(self, call: Call) -> bool:
        """Return False if a function of the job's DAG has run. Beginning again would be a further attempt."""
        steps = self._dag_runs.steps_of(self._dag_runs.whole(call))
        return not any(step.has_succeeded and not dag_of_arguments(step.header.name) for step in steps)

    def hold(self, call: Call, reason: str, now: float) -> None:
        """Hold a job whose run, or that of one of its steps, has not started."""
        job = self._dag_runs.whole(call)
        target = job.header.target
        waiting = self._waiting.setdefault(target, _Waiting(self._version(target), now))
        is_outdated = (call.sent_at() or now) < waiting.since  # it may have missed a registration
        if is_outdated or self._attempts.is_unwanted(call):
            self._attempts.give_back(call, now)
        else:
            waiting.jobs[job] = state = Delayed(now, cause=f"code that can run here: {reason}")
            self._attempts.suspend(call, state, now)

    def tick(self, now: float) -> None:
        """Resume the jobs whose functions have changed."""
        for target, waiting in [*self._waiting.items()]:
            if (version := self._version(target)) != waiting.version:
                jobs, waiting.jobs = waiting.jobs, {}
                waiting.version, waiting.since = version, now
                for job, state in jobs.items():
                    if job.state is state:
                        self._delays.delay(job, now, now)
            elif now > waiting.since + UNUSED_S and not waiting.has_jobs():
                del self._waiting[target]

    def _version(self, target: Target) -> object:
        """Return a value that changes with the code that a job would run."""
        codes, releases = self._known.codes, self._known.versions or {}
        return [(name, codes.get(name), releases.get(name)) for name in self._plans.functions_of(target)]
