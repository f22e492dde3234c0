"""Reads and writes of a client, which take one request or many.

A task is a generator that yields operations and goes on when they are done. Large values take a request for
each part. Few of these are in flight, and the tasks take turns, so that small requests need not wait.
"""

from __future__ import annotations

import itertools
import os
from collections import deque
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import Future
from functools import partial
from typing import Any, Final, TypeVar

from ray_sched.blobs.shared_files import HEAD, Content
from ray_sched.errors import KvsError, RaySchedError
from ray_sched.kvs.exchange import Exchange, Links, Operation, Results
from ray_sched.kvs.lattices import LWW, Lattice
from ray_sched.kvs.value_parts import NoTransferError, join, split_file

T = TypeVar("T")
Steps = Generator[Operation | Iterator[Operation], None, T]
"""Yields an operation, or the operations for the parts of a value. Their errors are raised in it."""
OnDone = Callable[[RaySchedError | None], None]

MAX_PARTS_IN_FLIGHT: Final = 4
MAX_BEGINNINGS: Final = 5
"""How often a transfer is begun before it fails. The store forgets transfers when it is restarted."""
INTERRUPTED: Final = f"the transfer of {{}} was interrupted {MAX_BEGINNINGS} times: is the store running?"


def read(operation: Operation) -> Steps[Results]:
    """Read keys, and return their lattices. Values that were not sent are in `operation.left_out`."""
    results: Results = {}
    for _ in range(MAX_BEGINNINGS):
        if operation.tuples:
            yield operation
        results.update(operation.results)
        offers = operation.offers
        if not offers:
            return results
        parts = {
            key: [Operation.get_part(offer, part) for part in range(offer.parts)]
            for key, offer in offers.items()
        }
        try:
            yield itertools.chain(*parts.values())
        except NoTransferError:
            operation = Operation.get(offers)
            continue
        for key, offer in offers.items():
            contents = [part.offers[key].payload for part in parts[key]]
            results[key] = join(offer, contents)
        return results
    raise KvsError(INTERRUPTED.format(", ".join(map(repr, operation.tuples))))


def write(operation: Operation) -> Steps[None]:
    """Write keys with one request to each server."""
    if operation.tuples:
        yield operation


def write_large(
    exchange: Exchange, key: str, lattice: Lattice, ttl_s: int, *, replaces: bool, unless: str, links: Links
) -> Steps[None]:
    """Write a value in parts if the server takes them, and else as a whole."""
    yield Operation.locate(key)
    part_bytes = exchange.part_bytes
    if not part_bytes:
        yield Operation.put({key: lattice}, ttl_s, replaces=replaces, unless=unless, links=links)
        return
    content = lattice.value if isinstance(lattice, LWW) else lattice.serialize()
    starts = range(0, len(content), part_bytes)
    for _ in range(MAX_BEGINNINGS):
        id = os.urandom(16).hex()
        try:
            yield (
                Operation.put_part(key, id, number, content[start : start + part_bytes])
                for number, start in enumerate(starts)
            )
            yield Operation.end_put(
                key, id, len(starts), lattice, ttl_s, replaces=replaces, unless=unless, links=links
            )
            return
        except NoTransferError:
            pass
    raise KvsError(INTERRUPTED.format(repr(key)))


def write_file(
    exchange: Exchange, key: str, timestamp: int, content: Content, name: str, ttl_s: int, links: Links
) -> Steps[None]:
    """Write a last-writer-wins value that gets a file in the store: see `value_files.py`.

    `name` is the writer's file, if it is on the store's machine.
    """

    def put_parts(id: str) -> Iterator[Operation]:
        end = len(content.whole) - sum(map(len, parts))
        for number, part in enumerate(parts):
            end += len(part)
            operation = Operation.put_part(key, id, number, bytes(part))
            operation.tuples[key].size = 0 if name else end
            yield operation

    parts = split_file(content)
    start = b""  # of a file with two parts: its header, the first part, and padding
    if content.note:
        second = len(content.whole) - len(content.parts[1])
        start = HEAD.pack(content.note, 2) + content.whole[HEAD.size : second]
    yield Operation.locate(key)
    if not exchange.part_bytes:  # an Anna has the address of a killed store
        yield Operation.put({key: LWW(timestamp, b"".join(parts))}, ttl_s, replaces=True, links=links)
        return
    for beginning in range(MAX_BEGINNINGS + 1):
        id = os.urandom(16).hex()
        ending = Operation.end_put(
            key, id, len(parts), LWW(timestamp, b""), ttl_s, replaces=True, links=links
        )
        ending.tuples[key].file = name
        ending.tuples[key].payload = LWW(timestamp, start).serialize()
        try:
            if beginning or not name:  # only a temporary store needs no more than the writer's file
                yield put_parts(id)
            yield ending
            return
        except NoTransferError:
            pass
    raise KvsError(INTERRUPTED.format(repr(key)))


class Task:
    """A read or a write in progress."""

    def __init__(self, steps: Steps[Any], future: Future[Any]) -> None:
        self.steps = steps
        self.future = future
        self.parts: Iterator[Operation] | None = None
        """The operations of the present step that have not begun."""
        self.in_flight = 0
        """How many have begun and are not done."""
        self.error: RaySchedError | None = None


class Tasks:
    """The tasks of a client. Only the client's thread uses it.

    `start` begins an operation, and calls a function when it is done.
    """

    def __init__(self, start: Callable[[Operation, OnDone], None]) -> None:
        self._start = start
        self._tasks: set[Task] = set()
        self._waiting: deque[Task] = deque()
        """The tasks that have parts to send or to read. They take turns."""
        self._in_flight = 0

    def __len__(self) -> int:
        return len(self._tasks)

    def begin(self, task: Task) -> None:
        if task.future.set_running_or_notify_cancel():
            self._tasks.add(task)
            self._go_on(task, None)

    def fail_all(self, error: RaySchedError) -> None:
        while self._tasks:
            self._tasks.pop().future.set_exception(error)

    def _go_on(self, task: Task, error: RaySchedError | None) -> None:
        try:
            step = next(task.steps) if error is None else task.steps.throw(error)
        except StopIteration as end:
            self._tasks.discard(task)
            task.future.set_result(end.value)
        except Exception as failure:
            self._tasks.discard(task)
            task.future.set_exception(failure)
        else:
            if isinstance(step, Operation):
                self._start(step, partial(self._go_on, task))
            else:
                task.parts, task.error = step, None
                self._waiting.append(task)
                self._start_parts()

    def _start_parts(self) -> None:
        while self._waiting and self._in_flight < MAX_PARTS_IN_FLIGHT:
            task = self._waiting.popleft()
            operation = None if task.parts is None else next(task.parts, None)
            if operation is None:
                task.parts = None
                self._end_parts(task)
                continue
            self._waiting.append(task)
            task.in_flight += 1
            self._in_flight += 1
            self._start(operation, partial(self._on_part, task))

    def _on_part(self, task: Task, error: RaySchedError | None) -> None:
        task.in_flight -= 1
        self._in_flight -= 1
        if error is not None and task.error is None:
            task.error = error
            if task.parts is not None:
                task.parts = iter(())  # the others need not begin
        if task.parts is None:
            self._end_parts(task)
        self._start_parts()

    def _end_parts(self, task: Task) -> None:
        if not task.in_flight:
            self._go_on(task, task.error)
