"""Splits blocks. A *block* is a chunk of a map's items that is stored as one `Call` (`wire/blocks.py`).

An executor gets each item as a run with a number of its own, so it reports on items. Before anything happens
to an item, such as an error or a cancel, that item becomes a call of its own. The other parts of the core
therefore see a block only wait, run, succeed, go back to the queue, or end as a whole.

Splitting copies a block's arguments. So the rest is cut into parts that double in size: taking the items of a
block one by one then copies each a few times, and not once for each item before it.
"""

from __future__ import annotations

from collections.abc import Iterator

from ray_sched.core.calls.call import Call, Header
from ray_sched.core.calls.option_rules import may_share_block
from ray_sched.core.calls.queue import WaitingCalls
from ray_sched.core.calls.sessions import ExecutorSession, Sessions
from ray_sched.core.calls.table import CallTable
from ray_sched.wire import blocks


class BlockSplitter:
    def __init__(self, table: CallTable, waiting: WaitingCalls, sessions: Sessions) -> None:
        self._table = table
        self._waiting = waiting
        self._sessions = sessions

    def shorten(self, call: Call, most: int, now: float) -> None:
        """Cut an open block down to `most` items. Its other items follow it as further blocks."""
        if call.count > most:
            self._split(call, [most, *_doubling(most, call.count - most)], now)

    def into_items(self, call: Call, now: float) -> list[Call]:
        """Make each item of an open block a call of its own, and return these calls."""
        return [call] if call.count == 1 else self._split(call, [1] * call.count, now)

    def take_item(self, call: Call, id: str, now: float) -> Call:
        """Make an item of an open block a call of its own, and return that call."""
        if before := blocks.place_of(id)[1] - blocks.place_of(call.id)[1]:
            _, call = self._split(call, [before, call.count - before], now)
        self.shorten(call, 1, now)
        return call

    def _split(self, call: Call, sizes: list[int], now: float) -> list[Call]:
        size, session = len(call.arguments), self._sessions.of(call)
        parts = self._table.split(call, sizes, now)
        self._waiting.on_split(parts, size)
        if session is not None and session.calls.get(call.run) is call:
            session.calls.update({part.run: part for part in parts})
        return parts

    # --- by the numbers of runs ---

    def of_run(self, session: ExecutorSession, run: int, now: float) -> Call | None:
        """Return the call of a run. If the run is an item of a block, it becomes a call of its own."""
        if self._table.blocks:
            self.cut_before(session, run, now)
        if (call := session.calls.get(run)) is not None:
            self.shorten(call, 1, now)
        return call

    def cut_before(self, session: ExecutorSession, run: int, now: float) -> None:
        """Split the block that contains this run, so that a block begins with the run."""
        if run in session.calls:
            return
        for first, call in session.calls.items():
            if first < run < first + call.count:
                self._split(call, [run - first, first + call.count - run], now)
                return

    def answers_by_block(
        self, session: ExecutorSession, runs: list[int], values: list[bytes], now: float
    ) -> Iterator[tuple[int, bytes]]:
        """Split blocks where the answers of a report begin and end. Yield each call's run and its answer."""
        for start, stop in _consecutive(runs[: len(values)]):
            self.cut_before(session, runs[start], now)
            self.cut_before(session, runs[stop - 1] + 1, now)
            position = start
            while position < stop:
                call = session.calls.get(runs[position])
                count = 1 if call is None else call.count
                yield runs[position], blocks.joined(values[position : position + count])
                position += count


def may_be_one_record(header: Header) -> bool:
    """Return whether a block can be stored as one `Call`. If not, it is split into single calls at once."""
    is_simple = not (header.is_dag or header.has_files or header.fields.stream)
    is_for_caller = bool(header.caller) and not (header.is_stored or header.to.address)
    return is_simple and is_for_caller and may_share_block(header)


def _doubling(size: int, total: int) -> Iterator[int]:
    while total > 0:
        yield min(size, total)
        total, size = total - size, 2 * size


def _consecutive(numbers: list[int]) -> Iterator[tuple[int, int]]:
    """Yield the start and the stop of each slice in which the numbers count up by one."""
    if not numbers:
        return
    start = 0
    if numbers != [*range(numbers[0], numbers[0] + len(numbers))]:
        for position in range(1, len(numbers)):
            if numbers[position] != numbers[position - 1] + 1:
                yield start, position
                start = position
    yield start, len(numbers)
