"""The interface for scheduling policies, and the built-in policies. See `docs/scheduling.md`."""

from ray_sched.policy.baselines import RandomPolicy, RoundRobinPolicy
from ray_sched.policy.default import Policy
from ray_sched.policy.views import (
    CallView,
    Candidates,
    Choice,
    ExecutorView,
    Input,
    PinView,
    Prefer,
    Suspicion,
)

__all__ = [
    "CallView",
    "Candidates",
    "Choice",
    "ExecutorView",
    "Input",
    "PinView",
    "Policy",
    "Prefer",
    "RandomPolicy",
    "RoundRobinPolicy",
    "Suspicion",
]
