"""The options of a call: `function.options(retries=3)`."""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import datetime, timezone
from functools import cached_property
from typing import Any, Final, TypedDict

from ray_sched.errors import BadMessageError
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire.codec import is_too_long, parse, too_long
from ray_sched.wire.sizes import MAX_CALL_KEY_BYTES

OF_FUNCTIONS: Final = "ray_sched/options/"
"""With a name: the key of the `CallOptions` that `@ray_sched.function` has given that function."""

MAX_DELAY_S: Final = 1e9
_LAST_S: Final = datetime(9999, 1, 1, tzinfo=timezone.utc).timestamp()


class Changes(TypedDict, total=False):
    """What `function.options` takes, for type checkers."""

    retries: int
    retry_on: type[BaseException] | tuple[type[BaseException], ...]
    time_limit_s: float | None
    priority: int
    key: str | None
    detached: bool
    executor: str | None
    delay_s: float | None
    at: datetime | None
    limit: str | None
    lock: str | None


@dataclass(frozen=True)
class Options:
    """How a call is run. The constructor raises BadMessageError for a value that is not allowed.

    Stored functions contain pickles without the newer fields, so each field needs a default.
    """

    retries: int = 0
    """How often the call is repeated after an error."""
    retry_on: tuple[type[BaseException], ...] = (Exception,)
    """The errors after which it is repeated."""
    time_limit_s: float | None = None
    """The function is stopped after this time."""
    priority: int = 0
    """Of the waiting calls, most of those with a higher number go first."""
    key: str | None = None
    """Calls with the same key and arguments run once and share the result for an hour."""
    fingerprint: str = ""
    """With `key`: what the function does (see `uploads/fingerprints.py`). Not for users."""
    detached: bool = False
    """The call goes on if its program dies, and its result is kept."""
    executor: str | None = None
    """The kind of executor that runs it."""
    delay_s: float | None = None
    """The call is a job that starts so long after its acceptance..."""
    at: datetime | None = None
    """...or at this time."""
    limit: str | None = None
    """The name of a limit for calls at once, or for their rate."""
    lock: str | None = None
    """Calls with the same lock run one at a time."""

    def __post_init__(self) -> None:
        errors = self.retry_on if isinstance(self.retry_on, tuple) else (self.retry_on,)
        object.__setattr__(self, "retry_on", errors)
        limit_s = self.time_limit_s
        is_allowed = {
            "retries": _is_number(self.retries, int) and self.retries >= 0,
            "retry_on": all(isinstance(error, type) for error in errors),
            "time_limit_s": limit_s is None
            or (_is_number(limit_s, (int, float)) and 0.001 <= limit_s <= 4e6),
            "priority": _is_number(self.priority, int) and abs(self.priority) < 2**31 - 1,
            "key": _is_name(self.key),
            "detached": isinstance(self.detached, bool),
            "executor": _is_name(self.executor),
            "delay_s": self.delay_s is None
            or (_is_number(self.delay_s, (int, float)) and 0 <= self.delay_s <= MAX_DELAY_S),
            "at": self.at is None or (isinstance(self.at, datetime) and self.at.utcoffset() is not None),
            "limit": _is_name(self.limit),
            "lock": _is_name(self.lock),
        }
        for name, allowed in _ALLOWED.items():
            if not is_allowed[name]:
                raise BadMessageError(f"{name} = {getattr(self, name)!r} is not allowed: {allowed}")
        if self.key and is_too_long(self.key, MAX_CALL_KEY_BYTES):
            raise too_long("the key", self.key, MAX_CALL_KEY_BYTES)
        if self.at is not None:
            if self.delay_s is not None:
                raise BadMessageError("give delay_s or at, not both")
            # In their own zone, the two moments of a repeated hour are equal.
            at_s = min(max(self.at.timestamp(), 1.0), _LAST_S)
            object.__setattr__(self, "at", datetime.fromtimestamp(at_s, timezone.utc))
        if self.is_delayed:
            object.__setattr__(self, "detached", True)

    @property
    def is_delayed(self) -> bool:
        return self.delay_s is not None or self.at is not None

    @cached_property
    def of_job(self) -> Options:
        return replace(self, detached=True)

    def chosen(self) -> list[str]:
        """Return the names of the options that do not have their defaults."""
        return [name for name in NAMES if getattr(self, name) != getattr(DEFAULTS, name)]

    def changed(self, changes: Changes) -> Options:
        """Return these options with other values. Raises BadMessageError, and TypeError for other names."""
        for name in changes:
            if name not in _ALLOWED:
                raise TypeError(f"there is no option {name!r}: use {', '.join(_ALLOWED)}")
        start = {"delay_s": None, "at": None} if "delay_s" in changes or "at" in changes else {}
        return replace(self, **{**start, **changes})  # type: ignore[arg-type]

    @classmethod
    def of_function(cls, stored: bytes) -> Options:
        """Return what HTTP calls take from the value at `OF_FUNCTIONS`. Raises BadMessageError."""
        message = parse(pb.CallOptions, stored)
        names = (name.partition(":") for name in message.retry_on if name != "none")
        # Only their names are sent, and their modules must not be imported here.
        errors = tuple(type(name, (Exception,), {"__module__": module}) for module, _, name in names)
        return cls(
            retries=message.retries,
            retry_on=errors if message.retry_on else (Exception,),
            time_limit_s=message.time_limit_ms / 1000 or None,
            priority=message.priority,
            limit=message.limit or None,
            lock=message.lock or None,
        )

    def message(self) -> pb.CallOptions:
        errors = [f"{error.__module__}:{error.__qualname__}" for error in self.retry_on] or ["none"]
        return pb.CallOptions(
            retries=min(self.retries, 2**32 - 1),
            retry_on=errors if self.retries else (),
            time_limit_ms=int((self.time_limit_s or 0) * 1000),
            priority=self.priority,
            key=self.key,
            detached=self.detached,
            kind=self.executor,
            delay_s=self.delay_s,
            at_unix_s=self.at.timestamp() if self.at else None,
            limit=self.limit,
            lock=self.lock,
        )


_ALLOWED: Final = {
    "retries": "give a whole number, 0 or more",
    "retry_on": "give an exception type, or a tuple of them",
    "time_limit_s": "give seconds, from 0.001 to 4 million",
    "priority": "give a whole number",
    "key": "give a string that is not empty",
    "detached": "give True or False",
    "executor": 'give the name of a kind of executor, such as "gpu"',
    "delay_s": "give seconds, from 0 to a billion",
    "at": "give a datetime with a time zone, such as datetime.now(timezone.utc)",
    "limit": "give a string that is not empty",
    "lock": "give a string that is not empty",
}
NAMES: Final = tuple(_ALLOWED)


def _is_name(value: Any) -> bool:
    return value is None or (isinstance(value, str) and value != "")


def _is_number(value: Any, kind: Any) -> bool:
    return isinstance(value, kind) and not isinstance(value, bool)


DEFAULTS: Final = Options()
