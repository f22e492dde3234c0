"""What a caller with `reply_to` gets: a message with the call's id, and an answer in one of these forms.

A result is a serialized `Value`. The other forms have prefixes with which no `Value` begins.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import parse, parse_text

RESULTS_ID: Final = "results"
"""In the place of a call's id: the second part is a `Results` message."""
STORED, WATCH, PROGRESS = b"stored:", b"watch:", b"running:"
_IN_FILE: Final = cb.Value(shared="file").SerializeToString()[:2]
_PREFIXES: Final = STORED, WATCH, PROGRESS, _IN_FILE


class AtKey(NamedTuple):
    """The result is in the key-value store, or will be."""

    key: str
    is_there: bool


def stored_at(key: str) -> bytes:
    return STORED + key.encode()


def will_be_at(key: str) -> bytes:
    return WATCH + key.encode()


def running(progress: cb.Progress) -> bytes:
    """Return a progress answer, for callers that want items or prints, or have arguments in files."""
    return PROGRESS + progress.SerializeToString()


def stored_key(answer: bytes) -> str:
    """Return the key that `stored_at` got; "" for other answers. Raises BadMessageError."""
    return parse_text("key", answer[len(STORED) :]) if answer.startswith(STORED) else ""


def is_result(answer: bytes) -> bool:
    """Return whether `read` returns the answer as it is."""
    return not answer.startswith(_PREFIXES)


def read(answer: bytes) -> bytes | cb.Value | cb.Progress | AtKey:
    """A result stays serialized, unless it is in a file of shared memory. Raises BadMessageError."""
    if not answer.startswith(_PREFIXES):
        return answer
    if answer.startswith(_IN_FILE):
        return parse(cb.Value, answer)
    content = answer.partition(b":")[2]
    if answer.startswith(PROGRESS):
        return parse(cb.Progress, content)
    return AtKey(parse_text("key", content), answer.startswith(STORED))
