"""Decides which requests only the primary group takes, not a group that has joined it with `--join`.

A joined group forwards no call. It refuses the request, and names the primary.
"""

from __future__ import annotations

from typing import Final, NoReturn

from ray_sched.core.calls.call import Header
from ray_sched.core.lifecycle.owner import CallOwner
from ray_sched.errors import NotPrimaryError
from ray_sched.wire import message_types

OF_PRIMARY: Final = (
    message_types.LIST_JOBS,
    message_types.RETRY,
    message_types.RUN_NOW,
    message_types.SCHEDULE,
    message_types.UNSCHEDULE,
    message_types.LIST_SCHEDULES,
    message_types.SET_LIMIT,
    message_types.SET_PAUSE,
    message_types.LIST_PAUSES,
    message_types.APPS,
)
"""The requests that only the primary takes."""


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
