"""Collects the calls that need a greater depth, because a more deeply nested call waits for them.

Without that depth, such a call would find no executor while all functions wait. `Admission` changes the
depth, and passes it on to the calls for which this one waits.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from ray_sched.core.calls.call import Call


class Depths:
    def __init__(self) -> None:
        self.needed: Final[dict[Call, int]] = {}

    def require(self, call: Call, depth: int) -> None:
        """Note that a call of this depth waits for `call`."""
        if depth > call.header.depth:
            self.needed[call] = max(depth, self.needed.get(call, 0))

    def take(self, most: int) -> Iterator[tuple[Call, int]]:
        """Yield up to `most` calls with their new depths, the latest first. More may be added meanwhile.

        So a pipeline is visited depth first, and its inputs return to their queue in the order of their use.
        """
        for _ in range(most):
            if not self.needed:
                return
            yield self.needed.popitem()
