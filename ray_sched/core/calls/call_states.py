"""The states of a call, and who moves a call from one state to the next.

No process stores these states: each one knows those of the calls that it has. The Ingress knows which calls
are queued and where the others were sent; the executors know what runs.
"""

from __future__ import annotations

from enum import Enum
from typing import Final


class CallState(str, Enum):
    __str__ = str.__str__

    QUEUED = "queued"
    """The Ingress accepted the call, and no executor has room for it."""
    SENT = "sent"
    """The Ingress sent the call to an executor. It counts as started, because nothing can prove the
    opposite."""
    RUNNING = "running"
    DONE = "done"
    """The caller has a result or an error, or its client was told to send the call again as a new one."""
    LOST = "lost"
    """No executor has the call any more. The caller gets an error, or the client repeats the call."""


NEW: Final = None
"""The call has just arrived at the Ingress."""

TRANSITIONS: Final[dict[tuple[CallState | None, CallState], tuple[str, str]]] = {
    (NEW, CallState.QUEUED): ("core/calls/dispatch.py", "no executor has room"),
    (NEW, CallState.SENT): ("core/calls/dispatch.py", "an executor has room"),
    (NEW, CallState.DONE): ("core/calls/dispatch.py", "the call is refused"),
    (CallState.QUEUED, CallState.SENT): ("core/calls/dispatch.py", "an executor has room"),
    (CallState.QUEUED, CallState.DONE): ("ingress/handler.py", "it is cancelled, or can no longer run"),
    (CallState.SENT, CallState.RUNNING): ("core/executing/run_queue.py", "its function is next"),
    (CallState.SENT, CallState.DONE): (
        "executor/run/run_thread.py",
        "it expires, or goes back to its client",
    ),
    (CallState.RUNNING, CallState.DONE): ("executor/io/answers.py", "the result or the error is sent"),
    (CallState.SENT, CallState.LOST): ("core/calls/lost_calls.py", "its executor or the Ingress ended"),
    (CallState.RUNNING, CallState.LOST): ("core/calls/lost_calls.py", "its executor ended"),
}
"""For each legal transition: the file in `ray_sched/` that makes it, and when."""
