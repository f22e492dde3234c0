"""The *surroundings* that a program sends with a function: `sys.argv`, chosen environment variables,
settings of the standard library, and its initializer.

No environment variable is sent unasked: executors may need their own values, and variables hold secrets.
Instead, an executor reports which variables a function reads, with salted hashes of its own values
(`executor/process/environment.py`). The client warns if its program has another value.
"""

from __future__ import annotations

import hashlib
import logging
import os
import sys
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, Final, NamedTuple

from ray_sched.code import initializers, sources, standard_settings
from ray_sched.core.generated_names import HALF
from ray_sched.errors import InvalidArgumentError
from ray_sched.runtime import nesting
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import parse

EnvChoice = Iterable[str] | Mapping[str, str | None]
"""The argument `env` of `connect`."""
_AT_IMPORT: Final = dict(os.environ)


class ProcessSurroundings(NamedTuple):
    argv: tuple[str, ...] = ()
    """Empty if the executor keeps its own."""
    env: tuple[tuple[str, str | None], ...] = ()
    """Names and values. None removes a variable."""
    settings: str = ""
    """See `standard_settings.py`."""
    initializer: bytes = b""
    """See `initializers.py`."""

    @classmethod
    def parse(cls, serialized: bytes) -> ProcessSurroundings:
        """Parse a serialized `SentSurroundings` message. Raises BadMessageError."""
        message = parse(cb.SentSurroundings, serialized)
        entries = [os.fsdecode(entry).partition("=") for entry in message.env]
        env = tuple((name, value if is_set else None) for name, is_set, value in entries)
        return cls(tuple(map(os.fsdecode, message.argv)), env, message.settings, message.initializer)

    def serialized(self) -> bytes:
        entries = [name if value is None else f"{name}={value}" for name, value in self.env]
        message = cb.SentSurroundings(argv=map(os.fsencode, self.argv), env=map(os.fsencode, entries))
        message.settings = self.settings
        message.initializer = self.initializer
        return message.SerializeToString()


class SentEnvironment:
    """The variables and the initializer that a client sends with its functions. Raises BadMessageError."""

    def __init__(self, choice: EnvChoice | None = None, initializer: bytes = b"") -> None:
        self._initializer = initializer
        if choice is not None and not isinstance(choice, Iterable):
            raise InvalidArgumentError(
                f"env must be a list of names or a mapping, got {type(choice).__name__}"
            )
        self._fixed = dict(choice) if isinstance(choice, Mapping) else {}
        self._names: list[str] = []
        """The variables whose values are read at each call."""
        if choice is not None and not isinstance(choice, Mapping):
            self._names = [choice] if isinstance(choice, str) else [*choice]
        for name in (*self._names, *self._fixed):
            _check(name, self._fixed.get(name) if isinstance(name, str) else None)
        self.version = self._version_with_values if self._names else sources.version
        """Returns a value that changes when functions have to be sent again. Each call runs this."""

    def _version_with_values(self) -> tuple[Any, ...]:
        return *sources.version(), *map(os.environ.get, self._names)

    def surroundings(self) -> bytes:
        """Return the serialized surroundings of a function. A nested one inherits those of its caller."""
        if sources.given is not None:
            base = ProcessSurroundings.parse(sources.given.surroundings)
        elif nesting.home is None:
            base = ProcessSurroundings(tuple(map(str, sys.argv)), settings=standard_settings.of_program())
            if not self._initializer and not nesting.local_hosts:
                initializers.warn_of_lost_settings()
        else:  # the executor of an app has no command line of the user's
            base = ProcessSurroundings()
        env = dict(base.env) | {name: os.environ.get(name) for name in self._names} | self._fixed
        initializer = self._initializer or base.initializer
        return base._replace(env=tuple(sorted(env.items())), initializer=initializer).serialized()


def own_process_key(surroundings: bytes) -> str:
    """Return the process key of the functions that this process sends: see `core/catalog/process_keys.py`."""
    if nesting.process_key and sources.given is not None and sources.given.surroundings == surroundings:
        return nesting.process_key
    return _new_process_key(surroundings, os.getpid())


@cache
def _new_process_key(surroundings: bytes, pid: int) -> str:
    """Return the same key for as long as a process runs, also if it edits its code or changes its folder."""
    try:
        script = os.stat(sys.modules["__main__"].__file__ or "")
        identity = repr((script.st_size, script.st_mtime_ns, sources.current().digest)).encode()
    except (OSError, AttributeError):  # interactive programs have no family
        identity = os.urandom(HALF)
    return hashlib.sha256(identity + surroundings).hexdigest()[:HALF] + os.urandom(HALF // 2).hex()


def _check(name: Any, value: Any) -> None:
    if not isinstance(name, str):
        raise InvalidArgumentError(f"a name in env must be a str, got {type(name).__name__}")
    if not name or "=" in name or "\0" in name:
        shown = name.partition("=")[0]  # a value may be a secret
        raise InvalidArgumentError(
            f"env has an invalid name, {shown!r}: pass names, or a mapping of names to values"
        )
    if not isinstance(value, str | None) or "\0" in (value or ""):
        raise InvalidArgumentError(
            f"env[{name!r}] must be None or a str without NUL, got {type(value).__name__}"
        )


def log_levels() -> dict[str, int]:
    """Return the levels that the program has given to its named loggers."""
    loggers = logging.root.manager.loggerDict.copy()
    return {
        name: logger.level
        for name, logger in loggers.items()
        if isinstance(logger, logging.Logger) and logger.level > 0 and not is_group_logger(name)
    }


def is_group_logger(name: str) -> bool:
    return name.partition(".")[0] in ("ray", "ray_sched", "ray_sched_jobs") or name == "django.ray_sched_jobs"


def describe_read(name: str, value: str | None) -> cb.EnvironmentRead:
    """Return what an executor reports about a variable that a function has read."""
    salt = os.urandom(16)
    return cb.EnvironmentRead(name=name, salt=salt, hash=_salted(salt, value))


def warning_for(read: cb.EnvironmentRead) -> str:
    """Return the warning if a function has not got this program's value of a variable, else ""."""
    name, own = read.name, os.environ.get(read.name)
    if _salted(read.salt, own) == read.hash:
        return ""
    if read.hash and own == _at_start().get(name):  # both have inherited their own, such as PATH
        return ""
    if own is None and name not in _at_start():  # only the executor has it
        return ""
    return (
        f"a function has read the environment variable {name}, and the executor does not have this program's "
        f"value: pass env=[{name!r}] to connect() or start() in the program that defines the function"
    )


def _salted(salt: bytes, value: str | None) -> bytes:
    return b"" if value is None else hashlib.sha256(salt + os.fsencode(value)).digest()


@cache
def _at_start() -> Mapping[str, str]:
    """Return the environment with which this process has started, as far as that is known."""
    with suppress(OSError):
        entries = os.fsdecode(Path("/proc/self/environ").read_bytes()).split("\0")
        if found := {name: value for name, is_set, value in (e.partition("=") for e in entries) if is_set}:
            return found  # setproctitle may have erased it
    return _AT_IMPORT
