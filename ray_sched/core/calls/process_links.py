"""What the Ingress knows of one process of an executor.

All processes of an executor share a session, and so one sequence of run numbers. But each process has its own
channel and journal. So it numbers its own reports, and reports its own part of the executor's load.

The executor's actor has the empty key. It runs functions only in a local group.
"""

from __future__ import annotations

from collections.abc import Collection

from ray_sched.core.calls.numbering import Incoming
from ray_sched.core.executors.executor import NO_CALLS
from ray_sched.wire import internal_pb2 as internal
from ray_sched.wire.message_types import RUN, for_process


class ProcessLink:
    def __init__(self, key: str) -> None:
        self.key = key
        self.run_type = for_process(RUN, key)
        self.sent = 0
        """The number of the latest run that was sent to the process."""
        self.received = 0
        """The number of the latest run that it has received."""
        self.unfinished = 0
        """How many runs it has to do or will get, without those that wait for other calls."""
        self.reports = Incoming()
        self.confirmed = 0
        self.idle_since: float | None = None
        """Since when it has had no call, as seen at the heartbeats."""

        # These are copied from its latest status.
        self.pid = 0
        self.oldest_report = 0
        self.state_number = 0
        self.least_depth = 0
        self.foreign_runs = 0
        self.takes_any = False
        self.is_late = False
        self.is_ending = False
        self.lingering: set[int] = set()
        """The runs whose functions may still execute after their outcomes."""

    @property
    def is_draining(self) -> bool:
        """Whether the process takes no further calls, and exits when its present ones have ended."""
        return bool(self.key) and self.least_depth >= NO_CALLS and not self.is_ending

    def has_state_of(self, status: internal.ThreadStatus) -> bool:
        """Return whether a status has no news besides its runs: see `ThreadStatus.state_number`."""
        return status.state_number == self.state_number != 0 and status.oldest_report >= self.oldest_report

    def copy_state(self, status: internal.ThreadStatus) -> None:
        self.pid = status.pid
        self.state_number = status.state_number
        self.least_depth = status.least_depth
        self.foreign_runs = status.foreign_runs
        self.takes_any = status.takes_any
        self.is_late = status.is_late
        self.is_ending = status.is_ending


def merge_load(links: Collection[ProcessLink], status: internal.ThreadStatus) -> None:
    """Replace the load of one process in its status by that of all processes of the executor."""
    serving = [link for link in links if not link.is_draining]
    waiting = [link for link in serving if link.least_depth]
    strict = [link.least_depth for link in waiting if not link.takes_any]
    status.least_depth = max(strict, default=int(bool(waiting)))
    status.takes_any = bool(waiting) and not strict
    status.is_late = any(link.is_late for link in serving)
    status.foreign_runs = sum(link.foreign_runs for link in links)
