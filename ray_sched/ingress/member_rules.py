"""Decides which requests only the primary group takes, not a group that has joined it with `--join`.

A joined group forwards no call. It refuses the request, and names the primary.
"""

from __future__ import annotations

from typing import NoReturn

from ray_sched.core.calls.call import Header
from ray_sched.core.lifecycle.owner import CallOwner
from ray_sched.errors import NotPrimaryError


def refuse(primary: str, *request: object) -> NoReturn:
    raise NotPrimaryError(
        f"only the primary, {primary}, handles jobs, idempotency keys, locks, limits, schedules and apps: "
        "connect to it, or upgrade this client"
    )


def check_call(primary: str, header: Header, owner: CallOwner) -> None:
    """Raise NotPrimaryError for a job, an app's call, or a call with an idempotency key, lock or limit."""
    plan = owner.plans.get(header.name) if header.is_dag else None
    functions = plan.names if plan is not None else () if header.is_dag else (header.name,)
    if header.is_kept or header.is_ruled or any(name in owner.deployed_options for name in functions):
        refuse(primary)
