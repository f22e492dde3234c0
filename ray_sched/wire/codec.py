"""Parsing messages, writing fields by hand where speed matters, and the replies to requests.

A refused request gets a `GenericResponse` with one of the Cloudburst error codes. The reason in words would
change the bytes that Cloudburst clients expect, so it is a second part of the reply, for clients that ask for
it: native clients add `WANTS_REASON` to their requests as a second part. A Cloudburst scheduler fails at such
a part. So a native client first sends a connect request with `WANTS_REASON` as its only part. Only a native
scheduler adds a second part to the reply.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final, NamedTuple, TypeVar

from google.protobuf.message import DecodeError, Message

from ray_sched import errors
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.sizes import MAX_CALL_KEY_BYTES
from ray_sched.wire.versions import type_named

WANTS_REASON: Final = type_named("reason")

PROGRAM: Final = b"ray_sched:program "
"""The prefix of a connect request that reports a program: see `core/calls/programs.py`.

The program's id, the address for its results, and its name follow, with spaces between them.
"""
GOODBYE: Final = b"ray_sched:goodbye "
"""A connect request that begins with this reports the end of a program. Then comes the program's id."""

BATCH_CALLS: Final = 500
"""The most calls in one request."""
BATCH_BYTES: Final = 30_000
"""A message with this many bytes is full. A larger call is sent alone."""
MAX_UNREAD_ITEMS: Final = 256
"""A generator blocks while this many of its items are unread."""
MAX_UNREAD_BYTES: Final = 1 << 22
"""A generator also blocks while this many bytes of its items are unread."""
ACCEPTED: Final = bytes(8)
"""Requests with calls have an 8-byte number in their envelope. A reply with this number lists the
numbers of all requests that were accepted since the last such reply."""
WORKING: Final = b"\xff" * 8
"""A reply with this number answers nothing. It says that requests of this client take longer."""

RETRY_AFTER_MS: Final = 200
"""How long clients wait before they repeat a call that was refused because the queue was full."""

ERRORS: Final[dict[cb.CloudburstError, type[errors.RefusedError]]] = {
    cb.FUNC_NOT_FOUND: errors.FunctionNotFoundError,
    cb.NOT_PINNED: errors.NotPinnedError,
    cb.EXECUTION_ERROR: errors.ExecutionError,
    cb.NO_SUCH_DAG: errors.NoSuchDagError,
    cb.NO_RESOURCES: errors.NoResourcesError,
    cb.DAG_ALREADY_EXISTS: errors.DagExistsError,
    cb.NO_SUCH_LIMIT: errors.NoSuchLimitError,
    cb.UNKNOWN_INPUT: errors.UnknownInputError,
}
"""The exception that clients raise for a code."""
CODES: Final[dict[type[errors.RaySchedError], cb.CloudburstError]] = {
    **{kind: code for code, kind in ERRORS.items()},
    # The protocol has no codes for these. NO_RESOURCES tells clients that trying again may help.
    errors.InvalidDagError: cb.EXECUTION_ERROR,
    errors.BadMessageError: cb.EXECUTION_ERROR,
    errors.TimedOutError: cb.NO_RESOURCES,
    errors.KvsError: cb.NO_RESOURCES,
}

_BODIES: Final = frozenset(("arguments", "function_args", "signature"))
"""Fields that are limited only by the size of their message."""

M = TypeVar("M", bound=Message)


def parse(kind: type[M], body: bytes) -> M:
    """Return the message of this type in the bytes. Raises BadMessageError if there is none.

    On the way of a call, loop over `field[:]`. A loop over a repeated field itself ends with an IndexError,
    which takes longer than the copy.
    """
    try:
        return kind.FromString(body)
    except DecodeError as error:
        raise errors.BadMessageError(f"{len(body)} bytes are not a {kind.DESCRIPTOR.name}") from error


def parse_text(what: str, body: bytes) -> str:
    """Return a message that is a bare string. Raises BadMessageError if it is not UTF-8."""
    try:
        return body.decode()
    except UnicodeDecodeError as error:
        raise errors.BadMessageError(f"{len(body)} bytes are not a {what} in UTF-8") from error


def is_too_long(name: str, limit: int) -> bool:
    """Return whether a name has more than `limit` bytes in UTF-8."""
    return 4 * len(name) > limit and len(name.encode()) > limit  # most names need no encoding


def check_names(limit: int, *names: str) -> None:
    """Raise BadMessageError for a name of more than `limit` bytes: many names are kept for a while."""
    for name in names:
        if is_too_long(name, limit):
            raise too_long(f"the name {name[:30]!r}...", name, limit)


def too_long(what: str, text: str, limit: int) -> errors.InvalidArgumentError:
    size = len(text.encode())
    return errors.InvalidArgumentError(
        f"{what} has {size} bytes: the limit is {limit}; use a shorter one, or its hash"
    )


def check_texts(message: Message, limit: int) -> None:
    """Raise BadMessageError if a text at any depth of a message has more than `limit` bytes.

    An idempotency key may be longer.
    """
    for field, text in _texts(message):
        most = MAX_CALL_KEY_BYTES if field == "key" else limit
        if is_too_long(text, most):
            raise too_long(f"the field {field!r}", text, most)


def _texts(message: Message) -> Iterator[tuple[str, str]]:
    for field, value in message.ListFields():
        if field.name not in _BODIES and field.type in (field.TYPE_STRING, field.TYPE_MESSAGE):
            for item in _items(value):
                yield from [(field.name, item)] if isinstance(item, str) else _texts(item)


def _items(value: Any) -> list[Any]:
    """Return the texts and messages in a field, which may be repeated, or a map."""
    if isinstance(value, (str, Message)):
        return [value]
    if hasattr(value, "values"):
        return [each for each in (*value, *value.values()) if isinstance(each, (str, Message))]
    return [*value]


# --- protobuf by hand ---

FIXED_64: Final = 1
LENGTH_DELIMITED: Final = 2


def varint(number: int) -> bytes:
    """Encode an integer with seven bits in each byte, lowest bits first."""
    encoded = bytearray()
    while number > 0x7F:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)


# Most fields are short, and `varint` is a slow loop.
_TAGS: Final = [varint(field << 3 | LENGTH_DELIMITED) for field in range(128)]
_LENGTHS: Final = [varint(length) for length in range(1024)]


def delimited(field: int, payload: bytes) -> bytes:
    """Encode a string, bytes or message field with a number from 1 to 127."""
    try:
        return _TAGS[field] + _LENGTHS[len(payload)] + payload
    except IndexError:
        return _TAGS[field] + varint(len(payload)) + payload


# --- replies ---

_RESPONSE_ID: Final = cb.GenericResponse.RESPONSE_ID_FIELD_NUMBER


class Reply(NamedTuple):
    """The reply to a request; `reason` says why the request was refused."""

    body: bytes
    reason: str = ""
    registered: str = ""
    """The function that the request has registered."""


OK: Final = Reply(cb.GenericResponse(success=True).SerializeToString())


def accepted(response_id: str) -> bytes:
    """Return the `GenericResponse` to an accepted call."""
    if not response_id:
        return OK.body
    return OK.body + delimited(_RESPONSE_ID, response_id.encode())


def code_of(error: Exception) -> cb.CloudburstError:
    """Return an error's code. Unknown errors become EXECUTION_ERROR."""
    return next((CODES[kind] for kind in type(error).__mro__ if kind in CODES), cb.EXECUTION_ERROR)


def refusal(error: Exception) -> Reply:
    """Return the reply to a request that failed."""
    retry_after_ms = RETRY_AFTER_MS if isinstance(error, errors.QueueFullError) else 0
    advice = error.advice if isinstance(error, errors.UnknownInputError) else b""
    response = cb.GenericResponse(error=code_of(error), retry_after_ms=retry_after_ms, advice=advice)
    response.needs_primary = isinstance(error, errors.NotPrimaryError)
    response.is_stopping = isinstance(error, errors.StoppingError)
    response.is_store_down = isinstance(error, errors.StoreDownError)
    return Reply(response.SerializeToString(), str(error) or type(error).__name__)


def advised(reason: str, advice: bytes) -> errors.UnknownInputError:
    """Return an error that refuses a call. Its serialized `Advice` tells the client how to resend it."""
    error = errors.UnknownInputError(reason)
    error.advice = advice
    return error


def error_name(reply: Reply) -> str:
    """Return the name of a refusal's error code, such as `NO_RESOURCES`."""
    response = cb.GenericResponse.FromString(reply.body)
    return cb.CloudburstError.Name(response.error)


def cloudburst_error(text: str, response: bytes) -> errors.RefusedError | None:
    """Return the exception for the error value `(text, response)`; None for any other pair.

    Cloudburst executors store such a pair in place of a result: "ERROR: ..." and a serialized
    `GenericResponse`.
    """
    if not text.startswith("ERROR"):
        return None
    try:
        refused = cb.GenericResponse.FromString(response)
    except DecodeError:
        return None
    if refused.success or not refused.error:
        return None
    kind = ERRORS.get(refused.error, errors.RefusedError)
    return kind(text.removeprefix("ERROR").removeprefix(":").strip())


def check_name(what: str, name: Any, kind: type[errors.RaySchedError] = errors.InvalidArgumentError) -> str:
    """Return the name if it is valid: a string that is not empty. `what` says in errors whose name it is."""
    if not isinstance(name, str) or not name:
        raise kind(f"{what} needs a name that is a non-empty string, got {name!r}")
    try:
        name.encode()
    except UnicodeEncodeError as error:
        raise kind(f"{what} needs a name that can be written as UTF-8: {error}") from error
    return name
