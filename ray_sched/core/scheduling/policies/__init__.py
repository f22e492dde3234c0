"""Runs the policies of `ray_sched.policy`.

| part | subject |
| --- | --- |
| `loading` | creates the policy that the settings name |
| `views` | the read-only views of calls and executors |
| `guard` | asks a policy, checks its answer, and falls back to the default policy |
| `pick` | the interface of versions up to 0.5, and its adapter |
| `released` | the classes of the built-in policies in those versions |

Policies of other packages import the names below, from `ray_sched.core.policies` (see `moved.py`).
"""

from ray_sched.core.executors.executor import Executor
from ray_sched.core.executors.executor_pool import ExecutorPool
from ray_sched.core.executors.executor_table import ExecutorTable
from ray_sched.core.scheduling.policies.guard import load_policy
from ray_sched.core.scheduling.policies.loading import ENTRY_POINTS, policy_names
from ray_sched.core.scheduling.policies.pick import (
    CallPolicy,
    Policy,
    Request,
    Rng,
    any_reachable,
    any_usable,
    usable,
)

__all__ = [
    "ENTRY_POINTS",
    "CallPolicy",
    "Executor",
    "ExecutorPool",
    "ExecutorTable",
    "Policy",
    "Request",
    "Rng",
    "any_reachable",
    "any_usable",
    "load_policy",
    "policy_names",
    "usable",
]
