"""The rules about a call's options on which the client and the Ingress must agree.

The client applies them to its `Options`, and the Ingress to the `Header` that it receives.
`needs_primary` can ignore a delay, because only a job (`detached`) can have one.
"""

from __future__ import annotations

from typing import Final, Protocol

MAX_DELAY_S: Final = 100 * 365 * 86_400
SIZE_OF_ASYNC: Final = (
    "async calls share their executor, so they take neither num_cpus nor memory: use `limit`, or call "
    "asyncio.run in a synchronous function"
)


class HasOptions(Protocol):
    """An `Options` or a `Header`. An option that is not set is false."""

    @property
    def detached(self) -> bool: ...
    @property
    def key(self) -> str | None: ...
    @property
    def limit(self) -> str | None: ...
    @property
    def lock(self) -> str | None: ...
    @property
    def max_waiting(self) -> int | None: ...


def needs_primary(call: HasOptions) -> bool:
    """Return whether a call needs state that only the primary of several schedulers has."""
    return bool(call.detached or call.key or call.limit or call.lock)


def may_share_block(call: HasOptions) -> bool:
    """Return whether the items of a map may be batched in one record: no option stores or counts each one."""
    return not (call.detached or call.key or call.limit or call.lock or call.max_waiting)


def is_delay(seconds: float) -> bool:
    return 0 <= seconds <= MAX_DELAY_S
