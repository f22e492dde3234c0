"""The options of a call: `function.options(retries=3)`."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, Final, TypedDict

from ray_sched.errors import BadMessageError
from ray_sched.wire import calls_pb2 as pb


class Changes(TypedDict, total=False):
    """What `function.options` takes, for type checkers."""

    retries: int
    retry_on: type[BaseException] | tuple[type[BaseException], ...]
    time_limit_s: float | None
    priority: int
    key: str | None
    detached: bool
    executor: str | None


@dataclass(frozen=True)
class Options:
    """How a call is run. The constructor raises BadMessageError for a value that is not allowed."""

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
            "key": self.key is None or (isinstance(self.key, str) and self.key != ""),
            "detached": isinstance(self.detached, bool),
            "executor": self.executor is None or (isinstance(self.executor, str) and self.executor != ""),
        }
        for name, allowed in _ALLOWED.items():
            if not is_allowed[name]:
                raise BadMessageError(f"{name} = {getattr(self, name)!r} is not allowed: {allowed}")

    def changed(self, changes: Changes) -> Options:
        """Return these options with other values. Raises BadMessageError, and TypeError for other names."""
        for name in changes:
            if name not in _ALLOWED:
                raise TypeError(f"there is no option {name!r}: use {', '.join(_ALLOWED)}")
        return replace(self, **changes)  # type: ignore[arg-type]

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
        )


_ALLOWED: Final = {
    "retries": "give a whole number, 0 or more",
    "retry_on": "give an exception type, or a tuple of them",
    "time_limit_s": "give seconds, from 0.001 to 4 million",
    "priority": "give a whole number",
    "key": "give a string that is not empty",
    "detached": "give True or False",
    "executor": 'give the name of a kind of executor, such as "gpu"',
}


def _is_number(value: Any, kind: Any) -> bool:
    return isinstance(value, kind) and not isinstance(value, bool)


DEFAULTS: Final = Options()
