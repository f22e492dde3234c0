"""The forms of an answer to a call.

A result is a serialized `Value`. The other forms have prefixes with which no `Value` begins.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from ray_sched.wire import blocks
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import parse, parse_text

STORED, WATCH = b"stored:", b"watch:"
RESEND: Final = b"resend:"
"""The scheduler asks for the call's arguments again, all within the message (`Batch.replaces`)."""
KEEP: Final = b"keep:"
"""The scheduler asks for the call's arguments again, in the message or in the store."""
FREE: Final = b"free:"
"""The call will not run again, so its program may remove the files of its arguments."""
_BLOB: Final = cb.Value(blob=cb.BlobRef(size=1)).SerializeToString()[:2]
_PREFIXES: Final = STORED, WATCH, RESEND, KEEP, FREE, _BLOB, blocks.PREFIX


class AtKey(NamedTuple):
    """The result is in the key-value store, or will be."""

    key: str
    is_there: bool


def stored_at(key: str) -> bytes:
    return STORED + key.encode()


def will_be_at(key: str) -> bytes:
    return WATCH + key.encode()


def stored_key(answer: bytes) -> str:
    """Return the store key in an answer from `stored_at`; "" for other answers. Raises BadMessageError."""
    return parse_text("key", answer[len(STORED) :]) if answer.startswith(STORED) else ""


def is_result(answer: bytes) -> bool:
    """Return whether an answer is a whole `Value`."""
    return not answer.startswith(_PREFIXES)


def of_blob(blob: cb.BlobRef) -> bytes:
    return cb.Value(blob=blob).SerializeToString()


def is_blob(answer: bytes) -> bool:
    """Return whether an answer only says where a large result is."""
    return answer.startswith(_BLOB)


def blob_in(answer: bytes) -> cb.BlobRef:
    """Return the reference to the large result in an answer. Raises BadMessageError."""
    return parse(cb.Value, answer).blob


def at_key(answer: bytes) -> AtKey:
    """Return where the result is, for `stored_at` and `will_be_at`. Raises BadMessageError."""
    return AtKey(parse_text("key", answer.partition(b":")[2]), answer.startswith(STORED))
