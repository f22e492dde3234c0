"""Messages between the components of `CallOwner`, which avoid circular dependencies.

A lower component appends a notice to a queue. `CallOwner` delivers the notices in order to the higher
components that handle them.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from ray_sched.core.calls.call import Call
from ray_sched.errors import RaySchedError


class ToPlace(NamedTuple):
    """A call has become `Queued`, and must be put into a queue. For the fields see `Admission.place`."""

    call: Call
    first: bool = False
    has_begun: bool = False


class ToAdmit(NamedTuple):
    """A step (the call of one function of a DAG) was created, and needs `Admission.admit`."""

    step: Call


class ToDelay(NamedTuple):
    """A call cannot be queued yet, and has to be delayed."""

    call: Call
    until: float
    cause: str
    """As in `Delayed`."""


class Unsendable(NamedTuple):
    """A call has left its queue, because it cannot be sent."""

    call: Call
    error: RaySchedError


class StepEnded(NamedTuple):
    step: Call


Notices = deque[ToPlace | ToAdmit | ToDelay | Unsendable | StepEnded]
