"""Runs the policies of `ray_sched.policy`.

| part | subject |
| --- | --- |
| `loading` | creates the policy that the settings name |
| `views` | the read-only views of calls and executors |
| `guard` | asks a policy, checks its answer, and falls back to the default policy |
"""

from ray_sched.core.scheduling.policies.guard import Request, Rng, any_reachable, load_policy
from ray_sched.core.scheduling.policies.loading import policy_names

__all__ = ["Request", "Rng", "any_reachable", "load_policy", "policy_names"]
