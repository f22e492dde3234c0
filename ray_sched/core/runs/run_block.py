"""Holds the unstarted items of a map that have come to an executor in one message.

A queue has the same `RunBlock` once for each of its items, so it counts them as it counts requests. An item
becomes a request when it is taken. While items succeed with small results, one request serves them in turn.
"""

from __future__ import annotations

from typing import Any

from ray_sched.core.runs.requests import RunHeader, RunRequest


class RunBlock(RunRequest):
    """Items with consecutive numbers. Only the thread that owns the queue may take them."""

    batch = True  # so a queue need not ask each plain request whether it is a block

    def __init__(
        self, ids: list[str], header: RunHeader, arguments: list[bytes], owner: Any, numbers: range
    ) -> None:
        super().__init__(ids[0], header, b"", owner, numbers.start)
        self.numbers = numbers
        self.cancelled: set[int] = set()
        """The numbers of the cancelled items. Add one before looking for its request: `take` has no lock."""
        self.next_number = numbers.start
        self._items = zip(ids, arguments, strict=True)

    def take(self) -> RunRequest:
        """Return the next item as a request of its own."""
        request = RunRequest("", self.header, b"", self.owner)
        self.move_into(request)
        return request

    def move_into(self, request: RunRequest) -> None:
        """Fill a request with the next item.

        The request must be new, or its previous item must have ended.
        """
        number = request.number = self.next_number
        request.id, request.raw_arguments = next(self._items)
        self.next_number = number + 1
        self.owner.open[number] = request
        if number in self.cancelled:
            request.is_cancelled = True
        if self.next_number == self.numbers.stop:
            self.owner.blocks.discard(self)
