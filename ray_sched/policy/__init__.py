"""The interface for scheduling policies, and the built-in policies. See `docs/scheduling.md`."""

from ray_sched.policy.baselines import RandomPolicy, RoundRobinPolicy
from ray_sched.policy.default import Policy
from ray_sched.policy.views import Call, Candidates, Choice, Executor, Input, Pin, Prefer

__all__ = [
    "Call",
    "Candidates",
    "Choice",
    "Executor",
    "Input",
    "Pin",
    "Policy",
    "Prefer",
    "RandomPolicy",
    "RoundRobinPolicy",
]
