"""The types of the native messages (`calls.proto`, `jobs.proto`).

A message of the Cloudburst protocol has one part, and its port says what it is. A native one has its type as
a second part. Only `ANSWERS` is the first part, in the place of a call's id (see `answer_forms.py`).
"""

from __future__ import annotations

from typing import Final, NamedTuple

# Requests to the scheduler's port for calls.
SUBMIT: Final = b"ray_sched:submit"
CONFIRMATION: Final = b"ray_sched:confirmation"
LOOKUP: Final = b"ray_sched:lookup"
LIST_JOBS: Final = b"ray_sched:list-jobs"
RETRY: Final = b"ray_sched:retry"
RUN_NOW: Final = b"ray_sched:run-now"
SCHEDULE: Final = b"ray_sched:schedule"
UNSCHEDULE: Final = b"ray_sched:unschedule"
LIST_SCHEDULES: Final = b"ray_sched:list-schedules"
READ_HISTORY: Final = b"ray_sched:read-history"
SET_LIMIT: Final = b"ray_sched:set-limit"
SET_PAUSE: Final = b"ray_sched:set-pause"
LIST_PAUSES: Final = b"ray_sched:list-pauses"
USES: Final = b"ray_sched:uses"
LOCATE: Final = b"ray_sched:locate"
RELEASE: Final = b"ray_sched:release"
APPS: Final = b"ray_sched:apps"
REPORT: Final = b"ray_sched:report"

# Requests to the scheduler's port for calls, and messages to an executor's port for calls.
CANCELLATION: Final = b"ray_sched:cancellation"
CREDIT: Final = b"ray_sched:credit"

BLOB_ORDERS: Final = b"ray_sched:blob-orders"
RECALL: Final = b"ray_sched:recall"
RUN: Final = b"ray_sched:run"
ANSWERS: Final = b"ray_sched:answers"
LEAVE: Final = b"ray_sched:leave"
"""To a client's address for results, with an empty body: this member stops, so move to another one."""

OWNS_CALLS: Final = "owns-calls"
"""Follows the versions in the reply to a connect request if the group takes these messages."""
HAS_JOBS: Final = "jobs"
"""In the connect reply: the group knows delays, schedules, limits and locks. Older groups ignore them."""
PAUSES: Final = "pauses"
"""In the connect reply: the group can pause calls."""
RUNS_NOW: Final = "run-now"
"""In the connect reply: the group takes `RUN_NOW`."""
OPTIONS: Final = "options="
"""In the connect reply: the names of the options that the group knows follow, with commas."""
GIVEN_VALUES: Final = "given-values"
"""In the connect reply: the group frees large arguments, and executors read them from the store."""
BLOCKS: Final = "blocks"
"""In the connect reply: the group takes the items of a map in blocks."""
PARTS: Final = "parts"
"""In the connect reply: the group reads `Value.parts`."""
LINKS_FILES: Final = "links-files"
"""In the connect reply: calls with an idempotency key may use `CallHeader.link_files`."""
EXECUTORS: Final = "executors="
"""In the connect reply: the two numbers of `ExecutorCounts` follow, with a comma."""
MAX_MESSAGE: Final = "max-message-bytes="
"""In the connect reply: the group's `scheduler.max_message_bytes` follows."""
ANNA: Final = "anna"
"""In the connect reply: the store is not an embedded one."""
DURABLE: Final = "durable"
"""In the connect reply: jobs and schedules outlive the group, because `kvs.path` is set."""
STOPPING: Final = "stopping"
"""In the connect reply: the group drains, so a client should use another member."""
USERS: Final = "users="
"""In the connect reply of a private group: the ids of the Unix users that it admits follow, with commas."""

CATCH_UP: Final = b"ray_sched/catch-up"
"""As a list request: reply once the confirmed changes of functions and DAGs at any group apply here."""

NONE_OPEN: Final = "none open"
"""The `response_id` in the reply to a `Cancellation` that has found no call that waits or runs."""


class ExecutorCounts(NamedTuple):
    """The executors of a group for functions that name no kind."""

    present: int = 0
    most: int = 0
    """How many the group can have; 0 if no limit is known."""
    are_native: bool = False
    """Whether the group is known to have no Cloudburst executor, of any kind."""

    @classmethod
    def parse(cls, about: str) -> ExecutorCounts:
        """Read the counts in a connect reply. Earlier versions have none."""
        for word in about.split():
            if word.startswith(EXECUTORS):
                present, most, *flags = map(int, word.removeprefix(EXECUTORS).split(","))
                return cls(present, most, any(flags[:1]))
        return cls()

    def __str__(self) -> str:
        return f"{EXECUTORS}{self.present},{self.most},{self.are_native:d}"
