"""The interface for policies of versions up to 0.5, and its adapter. New policies use `ray_sched.policy`.

The constructor of such a class gets the `PolicyConfig`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Protocol

from ray_sched import policy
from ray_sched.config import PolicyConfig
from ray_sched.core.executors.executor import Executor
from ray_sched.core.executors.executor_pool import ExecutorPool
from ray_sched.core.executors.executor_table import ExecutorTable
from ray_sched.core.scheduling.policies.views import ReadOnlyCall, ReadOnlyCandidates
from ray_sched.policy.default import LOADED_CODE


class Rng(Protocol):
    """The part of `random.Random` that the core uses."""

    def random(self) -> float: ...

    def getrandbits(self, bits: int, /) -> int: ...


class Request(NamedTuple):
    """What a policy knows of a call."""

    function: str
    references: Sequence[str] = ()
    """The keys that its arguments refer to."""


class CallPolicy(Protocol):
    """Picks executors for one scheduler, and may have state.

    With an attribute `prefers_code` that is true, idle executors that ran the function before are used
    without asking the policy, and so is the only one that has the function.
    """

    def pick(
        self, candidates: ExecutorPool, request: Request, table: ExecutorTable, rng: Rng
    ) -> Executor | None:
        """Return one of the candidates, or None if none of them may be used now. Must not change the
        table."""
        ...


Policy = CallPolicy
"""The former name, which policies of other packages import."""


def usable(candidates: ExecutorPool, config: PolicyConfig) -> int:
    """Return the number of candidates, including overloaded ones.

    If all are overloaded, return 0 unless `policy.overload` is "keep-last".
    """
    return len(candidates) if candidates.available.items or config.overload == "keep-last" else 0


def any_usable(candidates: ExecutorPool, config: PolicyConfig, rng: Rng) -> Executor | None:
    """Return a random candidate, which may be overloaded; None if there is no `usable` one."""
    count = usable(candidates, config)
    return candidates.at(int(rng.random() * count)) if count else None


def any_reachable(candidates: ExecutorPool, rng: Rng) -> Executor | None:
    """Return a random available candidate, or else an overloaded one that messages can be sent to."""
    items = candidates.available.items or [each for each in candidates.overloaded if not each.suspected]
    return items[int(rng.random() * len(items))] if items else None


class PickAdapter(policy.Policy):
    """Lets a `CallPolicy` place calls. The default policy places pins."""

    def __init__(self, picker: CallPolicy) -> None:
        self._picker = picker
        self._prefers_code = getattr(picker, "prefers_code", False)
        self._last_pool = ExecutorPool()

    def place_call(self, call: policy.CallView, candidates: policy.Candidates) -> policy.Choice:
        assert isinstance(call, ReadOnlyCall) and isinstance(candidates, ReadOnlyCandidates)
        views, pool = candidates._views, candidates._usable
        has_choice_of_data = len(candidates.nodes) > 1 and call.inputs
        if self._prefers_code and not has_choice_of_data:
            for each in call.loaded_on:
                if not each.load_s and each in candidates.free:
                    return policy.Prefer([each], reason=LOADED_CODE)
        if not isinstance(pool, ExecutorPool):
            pool = self._last_pool = self._last_pool.only(pool)
        request = Request(call._function, [each.key for each in call.inputs])
        picked = self._picker.pick(pool, request, views.table, self.rng)
        if not isinstance(picked, Executor):
            return picked
        will_be_candidate = (picked.is_booked or picked.is_reserved) and views[picked] not in candidates
        return None if will_be_candidate else views[picked]
