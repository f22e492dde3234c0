"""Policies, which pick an executor for a call.

To add a policy, install a class like `CallPolicy` under the entry point group `ray_sched.policies`. Its
constructor gets the `PolicyConfig`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from importlib.metadata import entry_points
from typing import NamedTuple, Protocol

from ray_sched.config import PolicyConfig
from ray_sched.core.placement.executor import Executor
from ray_sched.core.placement.executor_pool import ExecutorPool
from ray_sched.core.placement.executor_table import ExecutorTable
from ray_sched.errors import ConfigError

ENTRY_POINTS = "ray_sched.policies"


class Rng(Protocol):
    """The part of `random.Random` that the core uses."""

    def random(self) -> float: ...

    def getrandbits(self, bits: int, /) -> int: ...


class Request(NamedTuple):
    """What a policy knows of a call."""

    function: str
    references: Sequence[str] = ()
    """The keys that its arguments refer to. May be empty if all executors are on one machine."""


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
    """Return how many candidates may be used if overloaded ones count, too. If all are overloaded,
    `policy.overload` decides."""
    return len(candidates) if candidates.available.items or config.overload == "keep-last" else 0


def any_usable(candidates: ExecutorPool, config: PolicyConfig, rng: Rng) -> Executor | None:
    """Return a random candidate, which may be overloaded; None if there is no `usable` one."""
    count = usable(candidates, config)
    return candidates.at(int(rng.random() * count)) if count else None


def any_reachable(candidates: ExecutorPool, rng: Rng) -> Executor | None:
    """Return a random available candidate, or else an overloaded one that messages can be sent to."""
    items = candidates.available.items or [each for each in candidates.overloaded if not each.suspected]
    return items[int(rng.random() * len(items))] if items else None


def policy_names() -> list[str]:
    """Return the names of the installed policies."""
    return sorted({point.name for point in entry_points(group=ENTRY_POINTS)})


def load_policy(config: PolicyConfig) -> CallPolicy:
    """Return the policy `config.name`. Raises ConfigError if it is not installed."""
    if config.random_threshold is None:
        config = replace(config, random_threshold=0.2)
    for point in entry_points(group=ENTRY_POINTS, name=config.name):
        policy: CallPolicy = point.load()(config)
        return policy
    raise ConfigError(
        f"policy.name: {config.name!r} is not installed; available policies: {', '.join(policy_names())}"
    )
