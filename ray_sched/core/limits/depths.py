"""Collects the calls that must inherit the nesting depth of a call that waits for them.

A program's call has depth 0, and a call that a function makes is one deeper than that function's. An executor
whose function waits takes only deeper calls. So without inheritance, an awaited call might never find an
executor. `Admission` changes the depth, and passes it on to the call's own dependencies.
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
