"""The largest names and bodies that a group accepts, in bytes. `docs/operate.md` lists them.

The limits hold for what is new. What an earlier version has stored stays usable, however long its names are.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from ray_sched.errors import BadMessageError

MAX_NAME_BYTES: Final = 1024
"""Every name and id, and any other text that describes a call."""
MAX_CALL_KEY_BYTES: Final = 1 << 16
"""An idempotency key. Programs put URLs and queries there."""
MAX_STORE_KEY_BYTES: Final = 1 << 20
"""A store key. The store key of an entry of a shared dictionary contains the entry."""
MAX_CONTROL_BYTES: Final = 1 << 22
"""A message that is not a call, a function, a DAG or a result."""
MAX_MESSAGE_BYTES: Final = 1 << 28
"""A call, a function or a DAG, unless `scheduler.max_message_bytes` is set."""
MAX_VALUE_BYTES: Final = 1 << 29
"""The largest message with a result or a stored value. ZeroMQ disconnects a peer that sends more."""
MAX_HTTP_HEAD_BYTES: Final = 1 << 18
"""The head of an HTTP request. Browsers send all cookies of a host, so h11's 16 KiB is too little."""
MAX_CALL_CPUS: Final = 100_000
MAX_CALL_THREADS: Final = 1000
"""The maximum of the option `threads`."""


class Limit(NamedTuple):
    """Size limit for the messages of a port.

    Larger ones are refused with a reason. Above `hard_bytes`, ZeroMQ closes the connection.
    """

    max_bytes: int
    setting: str = ""
    """The setting that changes the limit, if there is one."""

    @property
    def hard_bytes(self) -> int:
        return 2 * self.max_bytes

    def exceeded(self, size: int) -> BadMessageError:
        return BadMessageError(
            f"a message of {size} bytes: the limit is {self.max_bytes}"
            + (f" ({self.setting})" if self.setting else "")
        )
