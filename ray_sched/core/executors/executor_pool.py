"""Pools of executors to choose from.

A pool has a part for available executors, which is also grouped by IP address, and a part for overloaded
ones. Adding, removing, moving and choosing an executor take the same time in small and large pools.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from ray_sched.core.executors.executor import Executor


class IndexedSet:
    """A set of executors with positions, so that a random one costs one index look-up."""

    __slots__ = ("_position", "items")

    def __init__(self) -> None:
        self.items: list[Executor] = []
        """The members by position. Read-only."""
        self._position: dict[Executor, int] = {}

    def add(self, executor: Executor) -> None:
        if executor not in self._position:
            self._position[executor] = len(self.items)
            self.items.append(executor)

    def discard(self, executor: Executor) -> None:
        position = self._position.pop(executor, None)
        if position is None:
            return
        last = self.items.pop()
        if position < len(self.items):  # the last member fills the gap
            self.items[position] = last
            self._position[last] = position

    def __getitem__(self, position: int) -> Executor:
        return self.items[position]

    def __contains__(self, executor: object) -> bool:
        return executor in self._position

    def __len__(self) -> int:
        return len(self.items)

    def __iter__(self) -> Iterator[Executor]:
        return iter(self.items)


class ExecutorPool:
    """The candidates for one purpose."""

    __slots__ = ("available", "by_ip", "overloaded", "sizes")

    def __init__(self) -> None:
        self.available = IndexedSet()
        self.overloaded = IndexedSet()
        self.by_ip: dict[str, IndexedSet] = {}
        self.sizes = (0, 0)
        """Numbers of available and overloaded executors. Stored, because each decision is logged with it."""

    def add(self, executor: Executor) -> None:
        """Add the executor, or move it to the other part, according to `executor.overloaded`."""
        if executor.overloaded:
            self._discard_available(executor)
            self.overloaded.add(executor)
        else:
            self.overloaded.discard(executor)
            self.available.add(executor)
            if executor.ip not in self.by_ip:
                self.by_ip[executor.ip] = IndexedSet()
            self.by_ip[executor.ip].add(executor)
        self.sizes = len(self.available.items), len(self.overloaded.items)

    def discard(self, executor: Executor) -> None:
        self._discard_available(executor)
        self.overloaded.discard(executor)
        self.sizes = len(self.available.items), len(self.overloaded.items)

    def _discard_available(self, executor: Executor) -> None:
        self.available.discard(executor)
        neighbours = self.by_ip.get(executor.ip)
        if neighbours is not None:
            neighbours.discard(executor)
            if not neighbours:
                del self.by_ip[executor.ip]

    def only(self, executors: Iterable[Executor]) -> ExecutorPool:
        """Return a pool with some of these candidates."""
        pool = ExecutorPool()
        for executor in executors:
            pool.add(executor)
        return pool

    def __contains__(self, executor: Executor) -> bool:
        return executor in self.available or executor in self.overloaded

    def __len__(self) -> int:
        return sum(self.sizes)

    def __iter__(self) -> Iterator[Executor]:
        yield from self.available
        yield from self.overloaded


def by_node(executors: Iterable[Executor]) -> dict[str, list[Executor]]:
    nodes: dict[str, list[Executor]] = {}
    for executor in executors:
        nodes.setdefault(executor.ip, []).append(executor)
    return nodes
