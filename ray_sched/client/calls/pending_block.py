"""A block of a map, as its client keeps it (see `wire/blocks.py`).

An item that succeeds with a small result is only an entry of a list. If anything else happens to an item, it
becomes an ordinary call with a future: it prints, fails, has a large result, is refused, or is lost.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import CancelledError
from typing import Any, NamedTuple, Protocol

from ray_sched.basics.locks import new_reentrant_lock
from ray_sched.client.calls.pending_call import PendingCall, PendingCalls
from ray_sched.client.calls.renewal import Register
from ray_sched.client.future import Future
from ray_sched.errors import CallCancelledError
from ray_sched.runtime.needs import Needs
from ray_sched.serialization.values import may_be_error
from ray_sched.wire import answer_forms, blocks

Answer = tuple[str, bytes]
"""The id of a call, and its answer."""


class PendingBlock(PendingCall):
    """A block that was sent. Its future ends when all its items have ended. Thread-safe."""

    def __init__(
        self, future: Future[Any], header: bytes, items: list[bytes], timeout_s: float,
        register: Register | None, table: PendingCalls,
    ) -> None:  # fmt: skip
        super().__init__(future, header, blocks.joined(items), timeout_s, register)
        self.outcomes: list[bytes | Future[Any] | None] = [None] * len(items)
        """For each item its result, or its future if it is a call of its own. None: it has neither yet."""
        self.unfinished = len(items)
        self.is_cancelled = False
        """Whether this program has cancelled the items that had not started."""
        self._items = items
        self._table = table
        self._lock = new_reentrant_lock()
        self._awaited: tuple[int, Future[Any]] | None = None
        future.add_done_callback(lambda _: self._wake())

    def on_adopted(self, table: PendingCalls) -> None:
        super().on_adopted(table)
        self._table = table

    def future_of(self, position: int) -> Future[Any]:
        """Return a new future for an item, without adding it to the table of calls."""
        return self.future.sibling(blocks.item_id(self.future.id, position))

    def wait_for(self, position: int, timeout_s: float | None) -> None:
        """Wait until an item has an entry in `outcomes`, or the block has failed. Raises TimedOutError."""
        signal = self.future_of(position)
        self._awaited = position, signal
        self._wake()
        signal.raw(timeout_s)

    def take_outcome(self, position: int, timeout_s: float | None) -> tuple[Any, BaseException | None]:
        """Return an item's outcome, as `Future.outcome` does. Call this once, after `wait_for`."""
        entry = self.outcomes[position]
        if entry is None:
            return None, self.future.exception()
        future = self.future_of(position) if isinstance(entry, bytes) else entry
        if future is not entry:
            future.set_result(entry)
        result, error = future.outcome(timeout_s)
        self.outcomes[position] = b""  # a large result is freed with its future
        if self.is_cancelled and isinstance(error, CallCancelledError):
            raise CancelledError
        return result, error

    def _wake(self) -> None:
        """Wake the thread in `wait_for` if its item or the block has ended."""
        with self._lock:
            if (awaited := self._awaited) is None:
                return
            position, signal = awaited
            if self.outcomes[position] is not None or self.future.has_ended():
                self._awaited = None
                signal.set_result(b"")

    def take(self, first: int, answer: bytes) -> list[Answer]:
        """Record the answers for the items from position `first` on.

        Returns the answers of the items that have become separate calls. The caller has to deliver these.
        """
        self.apply("report")
        answers, others = blocks.items_in(answer), []
        stop = first + len(answers)
        is_plain = (len(answers) > 1 or answer_forms.is_result(answer)) and b"ERROR" not in answer
        with self._lock:
            if is_plain and self.outcomes[first:stop] == [None] * len(answers):
                self.outcomes[first:stop] = answers
            else:
                others = self._take_each(first, answers)
        self._count(len(answers) - len(others))
        return others

    def _take_each(self, first: int, answers: list[bytes]) -> list[Answer]:
        others = []
        for position, answer in enumerate(answers, first):
            if (
                self.outcomes[position] is None
                and answer_forms.is_result(answer)
                and not may_be_error(answer)
            ):
                self.outcomes[position] = answer
            else:
                self.as_call(position)
                others.append((blocks.item_id(self.future.id, position), answer))
        return others

    def as_call(self, position: int) -> PendingCall | None:
        """Make an item a call of its own, and return that. Returns None if it has an outcome already."""
        with self._lock:
            if self.outcomes[position] is not None:
                return None
            future, table = self.future_of(position), self._table
            call = PendingCall(future, self.header, self._items[position], self.timeout_s, self.register)
            call.options = self.options
            call.values = self.values
            call.context = self.context
            call.sent_at = self.sent_at
            call.state = self.state  # the item continues where its block is
            future.add_done_callback(lambda _: self._count(1))
            self.outcomes[position] = future
            table.unfinished[future] = table.sent[future.id] = call
        if self.future.has_ended():  # it has failed meanwhile, with all calls of the table
            table.fail(call, self.future.raw_error or AssertionError("a block has ended before its item"))
        self._wake()
        return call

    def all_but(self, parts: Mapping[str, int]) -> list[PendingCall]:
        """Turn the items without an outcome into calls of their own, and return these calls.

        The items in `parts` (see `CallStates.items`) stay in the block, which now counts as accepted.
        """
        others = set(range(len(self.outcomes)))
        for id, count in parts.items():
            root, first = blocks.place_of(id)
            if root == self.future.id:
                others.difference_update(range(first, first + count))
        calls = [call for position in sorted(others) if (call := self.as_call(position))]
        self.apply("report")
        return calls

    def _count(self, ended: int) -> None:
        with self._lock:
            self.unfinished -= ended
            is_done = not self.unfinished
        if is_done:
            self._items, self.arguments = [], b""
            self._table.end(self, b"")
        self._wake()


class CallTarget(NamedTuple):
    """The version of a function that a call runs: see `code/definitions.py`."""

    name: str
    body: bytes
    """The function, if it is sent with the call."""
    register: Register | None
    """It also keeps this version in the store."""


class BlockVersions(Protocol):
    """The versions of a map's function."""

    latest: CallTarget
    """It has the code of all items that are in blocks."""

    def target_for(self, code: frozenset[Any]) -> CallTarget: ...


class BlockMaker(NamedTuple):
    """Makes the calls of one map."""

    pack: Callable[[Sequence[Any]], bytes | Callable[[], Future[Any]]]
    """Returns an item's serialized arguments, or a function that makes its call.

    Items with futures, references or large values are calls of their own. Raises BadMessageError.
    """
    send: Callable[[list[bytes]], PendingCall]
    """Sends items as a block, or one item as a call. Any thread may use it. Raises NotRunningError."""
    call_later: Callable[[float, Callable[[], None]], None]
    include: Callable[[frozenset[Any]], bool]
    """Gives the next blocks a version with this code. Returns False if the item needs a call of its own."""
    need: Callable[[Needs], bool]
    """Lets the next blocks hold these values. Returns False if they hold too many."""


def block_with(id: str, table: PendingCalls) -> tuple[PendingBlock, int] | None:
    """Return the pending block that has the item with this id, and the item's position."""
    root, position = blocks.place_of(id)
    block = table.sent.get(root)
    return (block, position) if isinstance(block, PendingBlock) and position < len(block.outcomes) else None


def call_of(id: str, table: PendingCalls) -> PendingCall | None:
    """Return an accepted call by its id. An item of a block becomes a call of its own."""
    if id not in table.sent and (found := block_with(id, table)) is not None:
        block, position = found
        block.apply("report")
        block.as_call(position)
    return table.sent.get(id)
