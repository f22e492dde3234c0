"""What one part of the owner leaves for a part above it. The owner passes the notices on in their order."""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from ray_sched.core.calls.call import Call
from ray_sched.errors import RaySchedError


class ToPlace(NamedTuple):
    """A call has become `Queued`, and is in no queue yet. The other fields are as for `Admission.place`."""

    call: Call
    first: bool = False
    has_begun: bool = False


class ToAdmit(NamedTuple):
    """A step was added to the table."""

    step: Call


class ToDelay(NamedTuple):
    """A call cannot be placed yet."""

    call: Call
    until: float


class Unsendable(NamedTuple):
    """A call has left its queue, because it cannot be sent."""

    call: Call
    error: RaySchedError


class StepEnded(NamedTuple):
    step: Call


Notices = deque[ToPlace | ToAdmit | ToDelay | Unsendable | StepEnded]
