"""The functions that `ray_sched.function` declares while an executor imports a release."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple


class Declared(NamedTuple):
    module: str
    function: Any
    as_call: Callable[[Any], Callable[..., Any]]
    """Returns a function as executors call it."""
    options: bytes
    """The serialized `CallOptions` of its decorator."""
    kind: str
    """The kind of executor that it asks for."""
    schedules: tuple[bytes, ...] = ()
    """Serialized `Schedule`s."""
    queue: str = ""
    """For a Django task: the full name of its queue."""


collected: dict[str, Declared] | None = None
"""The declared functions by name; None unless this process is importing a release."""
deployed: frozenset[str] = frozenset()
"""The functions of the release that this process runs."""
