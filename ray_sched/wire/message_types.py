"""The types of our own messages (`calls.proto`).

A message of the original protocol has one part, and its port says what it is. One of ours has its type as a
second part. Only `ANSWERS` is the first part, in the place of a call's id (see `answer_forms.py`).
"""

from typing import Final

# Requests to the scheduler's port for calls.
SUBMIT: Final = b"ray_sched:submit"
CONFIRMATION: Final = b"ray_sched:confirmation"
LOOKUP: Final = b"ray_sched:lookup"

# The same, and messages to an executor's port for calls.
CANCELLATION: Final = b"ray_sched:cancellation"
CREDIT: Final = b"ray_sched:credit"

RUN: Final = b"ray_sched:run"
ANSWERS: Final = b"ray_sched:answers"

OWNS_CALLS: Final = "owns-calls"
"""Follows the versions in the reply to a connect request if the group takes these messages."""
