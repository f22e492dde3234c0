"""The types of the native messages (`calls.proto`, `jobs.proto`).

A message of the Cloudburst protocol has one part, and its port says what it is. A native one has its type as
a second part. Only `ANSWERS` and `LEAVE` are the first part.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from ray_sched.wire.versions import type_named

# Requests to the scheduler's port for calls.
SUBMIT: Final = type_named("submit")
CONFIRMATION: Final = type_named("confirmation")
LOOKUP: Final = type_named("lookup")
LIST_JOBS: Final = type_named("list-jobs")
RETRY: Final = type_named("retry")
RUN_NOW: Final = type_named("run-now")
SCHEDULE: Final = type_named("schedule")
UNSCHEDULE: Final = type_named("unschedule")
LIST_SCHEDULES: Final = type_named("list-schedules")
READ_HISTORY: Final = type_named("read-history")
SET_LIMIT: Final = type_named("set-limit")
SET_PAUSE: Final = type_named("set-pause")
LIST_PAUSES: Final = type_named("list-pauses")
DROP_HOLDS: Final = type_named("drop-holds")
LOCATE: Final = type_named("locate")
RELEASE: Final = type_named("release")
APPS: Final = type_named("apps")
REPORT: Final = type_named("report")

# Requests to the scheduler's port for calls, and messages to an executor's port for calls.
CANCELLATION: Final = type_named("cancellation")
CREDIT: Final = type_named("credit")

BLOB_ORDERS: Final = type_named("blob-orders")
RECALL: Final = type_named("recall")
RETIRE: Final = type_named("retire")
"""The body is the key of a process whose programs have ended."""
KILL: Final = type_named("kill")
"""The body is the key of a process whose calls are all cancelled. It is killed if it does not respond."""
RUN: Final = type_named("run")
ANSWERS: Final = type_named("answers")
LEAVE: Final = type_named("leave")
"""To a client's address for results, with an empty body: this member stops, so move to another one."""

ONLY_NATIVE: Final = "only-ours"
"""In the connect reply: the group has no Cloudburst executor, store or management node."""
EXECUTORS: Final = "executors="
"""In the connect reply: the fields of `ExecutorCounts` follow, with commas."""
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


def for_process(message_type: bytes, key: str) -> bytes:
    """Return the type of a message for one process of an executor: see `core/catalog/process_keys.py`."""
    return message_type + b"@" + key.encode() if key else message_type


def split_process(message_type: bytes) -> tuple[bytes, str]:
    """Undo `for_process`."""
    plain, _, key = message_type.partition(b"@")
    return plain, key.decode(errors="replace")


class ExecutorCounts(NamedTuple):
    """The executors of a group for functions that name no kind."""

    present: int = 0
    most: int = 0
    """How many the group can have; 0 if no limit is known."""
    are_native: bool = False
    """Whether the group is known to have no Cloudburst executor, of any kind."""

    @classmethod
    def parse(cls, about: str) -> ExecutorCounts:
        """Read the counts in a connect reply. That of a Cloudburst scheduler has none."""
        for word in about.split():
            if word.startswith(EXECUTORS):
                present, most, are_native = map(int, word.removeprefix(EXECUTORS).split(","))
                return cls(present, most, bool(are_native))
        return cls()

    def __str__(self) -> str:
        return f"{EXECUTORS}{self.present},{self.most},{self.are_native:d}"
