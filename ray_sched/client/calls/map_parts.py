"""Turns the items of a map into blocks and calls, and keeps these until the program takes their results."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from ray_sched.basics.locks import new_reentrant_lock
from ray_sched.client.calls.pending_block import BlockMaker, PendingBlock
from ray_sched.client.future import Future
from ray_sched.client.request_builders import small_arguments
from ray_sched.serialization.small_values import dumps_items

BLOCK_BYTES: Final = 1 << 18
"""A block is full when it has this many bytes."""
OPEN_S: Final = 0.001
"""How long the items of a slow iterator wait for further ones."""

Item = tuple[Any, ...]
"""The arguments of one call."""


class Part(NamedTuple):
    """Consecutive items: a block, or one call."""

    items: list[Item]
    future: Future[Any]
    size: int
    """The bytes of the arguments."""
    block: PendingBlock | None = None

    @property
    def unfinished(self) -> int:
        if self.future.has_ended():
            return 0
        return 1 if self.block is None else self.block.unfinished


class MapParts:
    """The parts of one map. One thread at a time may add items; any thread may use the other methods.

    Args:
        call: Makes the call for one item, unless there are `blocks`.
        returns_errors: An item that cannot be sent gets its error as its outcome.
        on_failure: Gets the error if no further call can be made.
    """

    def __init__(
        self,
        call: Callable[..., Future[Any]],
        blocks: BlockMaker | None,
        block_size: int,
        returns_errors: bool,
        on_failure: Callable[[Exception], None],
    ) -> None:
        self.parts: deque[Part] = deque()
        """The parts whose results the program has not taken, in order."""
        self.in_flight: deque[Part] | None = None
        """If set, this queue also gets each new part."""
        self.count = 0
        """How many items were added."""
        self._taken = self._added_bytes = self._taken_bytes = 0
        self._call = call
        self._blocks = blocks
        self._block_size = block_size
        self._returns_errors = returns_errors
        self._on_failure = on_failure
        self._lock = new_reentrant_lock()
        self._items: list[Item] = []
        self._arguments: list[bytes] = []
        self._open_bytes = 0
        """`_items`, `_arguments` and `_open_bytes` describe the open block, which is not sent yet."""
        self._is_closed = self._has_timer = False

    @property
    def unread(self) -> int:
        """How many items were added, and not taken."""
        return self.count - self._taken

    @property
    def size(self) -> int:
        """The bytes in the arguments of the unread items."""
        return self._added_bytes - self._taken_bytes

    def take(self) -> Part:
        """Remove the first part."""
        part = self.parts.popleft()
        self._taken += len(part.items)
        self._taken_bytes += part.size
        return part

    def clear(self) -> None:
        while self.parts:
            self.take()

    def add(self, item: Item) -> None:
        """Make the call for an item, now or with the next block."""
        try:
            if self._blocks is None:
                self._add_call(item, self._call(*item))
            elif isinstance(packed := self._blocks.pack(item), bytes):
                self._add_to_block(item, packed)
            else:
                self.flush()
                self._add_call(item, packed())
        except Exception as error:  # an argument cannot be sent, or the client is closed
            if not (self._returns_errors and isinstance(error, (ValueError, TypeError))):
                self._on_failure(error)
                return
            future: Future[Any] = Future("an item of a map", "", None, "")
            future.set_exception(error)
            self.flush()
            self._add_call(item, future)

    def add_constants(self, items: list[Item]) -> Future[Any] | None:
        """Make the calls for items that cannot change, and return the last future."""
        self._has_timer = True  # none is needed
        self.in_flight = added = deque[Part](maxlen=1)
        small = []
        if self._blocks is not None:
            small = dumps_items(items) or [*filter(None, map(small_arguments, items))]
        size = sum(map(len, small))
        if len(small) == len(items) <= self._block_size and size <= BLOCK_BYTES:
            with self._lock:
                if not self._is_closed:
                    self._items, self._arguments, self._open_bytes = items, small, size
                    self.count += len(items)
        else:
            for item in items:
                if not self._is_closed:
                    self.add(item)
        self.flush()
        return added.pop().future if added else None

    def _add_call(self, item: Item, future: Future[Any]) -> None:
        self.count += 1
        self._append(Part([item], future, future.argument_bytes))

    def _add_to_block(self, item: Item, arguments: bytes) -> None:
        assert self._blocks is not None
        with self._lock:
            if self._is_closed:
                return
            self._items.append(item)
            self._arguments.append(arguments)
            self._open_bytes += len(arguments)
            self.count += 1
            if len(self._items) >= self._block_size or self._open_bytes >= BLOCK_BYTES:
                self.flush()
            elif not self._has_timer:
                self._has_timer = True
                self._blocks.call_later(OPEN_S, self._on_timer)

    def _on_timer(self) -> None:
        self._has_timer = False
        self.flush()

    def flush(self) -> None:
        """Send the open block."""
        with self._lock:
            items, arguments, size = self._items, self._arguments, self._open_bytes
            if self._blocks is None or not items:
                return
            self._items, self._arguments, self._open_bytes = [], [], 0
            try:
                call = self._blocks.send(arguments)
            except Exception as error:  # the client is closed
                self._on_failure(error)
            else:
                self._append(Part(items, call.future, size, call if isinstance(call, PendingBlock) else None))

    def close(self) -> None:
        """Send the open block, and take no further items."""
        with self._lock:
            self.flush()
            self._is_closed = True

    def _append(self, part: Part) -> None:
        self._added_bytes += part.size
        self.parts.append(part)
        if self.in_flight is not None:
            self.in_flight.append(part)
