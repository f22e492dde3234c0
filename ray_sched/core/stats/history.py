"""The latest events and decisions, for `ray-sched why`.

- Recording costs one append of a tuple. Texts are made for an answer.
- Each history keeps a fixed number of entries, and says how far back it goes.
- It has ids, names and addresses, never arguments and results.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final, NamedTuple

from ray_sched.core.placement.executor import Executor
from ray_sched.core.placement.executor_table import ExecutorTable

TraceLine = tuple[float, str]
"""When something happened (in the clock of the entries), and what."""

MAX_FOUND = 50
"""Entries in one answer. These are the latest."""

REQUEST: Final[ContextVar[str]] = ContextVar("request", default="")


@contextmanager
def serving(request: str) -> Iterator[None]:
    """Attach the id of a request to all entries and log lines of this thread; "" for none."""
    token = REQUEST.set(request)
    try:
        yield
    finally:
        REQUEST.reset(token)


class Entry(NamedTuple):
    at: float
    names: tuple[str, ...]
    """The names under which the entry is found."""
    what: str
    facts: tuple[Any, ...] = ()
    request: str = ""

    def text(self) -> str:
        text = self.what.format(*self.facts)
        return f"{text} (request {self.request})" if self.request else text


class Ring:
    """The last `limit` events. Any thread may append."""

    def __init__(self, limit: int) -> None:
        self._entries: deque[tuple[Any, ...]] = deque(maxlen=limit)
        """The fields of each `Entry`. Making the object would take longer than keeping it."""
        self.on_entry: Callable[[Entry], None] | None = None

    def note(self, at: float, names: tuple[str, ...], what: str, *facts: Any) -> None:
        entry = (at, names, what, facts, REQUEST.get())
        self._entries.append(entry)
        if self.on_entry is not None:
            self.on_entry(Entry(*entry))

    def about(self, name: str) -> list[TraceLine]:
        """Return the latest entries with this name or request id, oldest first."""
        entries = [Entry(*entry) for entry in self._entries.copy()]
        found = [entry for entry in entries if name in entry.names or name == entry.request]
        return [(entry.at, entry.text()) for entry in found[-MAX_FOUND:]]

    def since(self) -> float | None:
        """Return the time of the oldest entry if older ones were dropped, else None."""
        entries = self._entries
        return float(entries[0][0]) if len(entries) == entries.maxlen else None


class Decision(NamedTuple):
    """A call that a dispatcher placed or refused. If it is refused, the last function found no executor."""

    at: float
    id: str
    key: str
    """Where the result goes, if the call has an output key."""
    name: str
    functions: Sequence[str]
    picked: Sequence[Executor]
    sizes: Sequence[tuple[int, int]]
    """For each function, the numbers of available and of overloaded candidates."""
    refused: str
    came_at: float
    """Earlier than `at` if the call waited for an executor."""

    @classmethod
    def of(cls, entry: tuple[Any, ...]) -> Decision:
        """Make a decision from what a dispatcher recorded: all fields, or the seven that a one-shot
        call needs."""
        if len(entry) == len(cls._fields):
            return cls(*entry)
        at, id, key, name, executor, sizes, came_at = entry
        return cls(at, id, key, name, (name,), (executor,), (sizes,), "", came_at)

    def log_fields(self) -> dict[str, str]:
        executors = ",".join(executor.name for executor in self.picked)
        return {"id": self.id, "key": self.key, "name": self.name, "executors": executors}


class Decisions:
    """The last decisions of one dispatcher. Its thread adds them; any thread may read them."""

    def __init__(self, limit: int) -> None:
        self._ring: deque[tuple[Any, ...]] = deque(maxlen=limit)
        self.add, self.extend = self._ring.append, self._ring.extend

    def last(self) -> Decision:
        return Decision.of(self._ring[-1])

    def about(self, name: str, policy: str, table: ExecutorTable) -> list[TraceLine]:
        """Describe the latest decisions about a call's id, a result's key, a function, a DAG, or an executor
        `ip:tid`."""
        decisions = map(Decision.of, self._ring.copy())
        found = [decision for decision in decisions if _concerns(decision, name)]
        return [line for decision in found[-MAX_FOUND:] for line in _describe(decision, policy, table)]

    def names_of(self, ids: Collection[str]) -> list[str]:
        """Return the functions and DAGs of these calls. Only for the dispatcher's thread."""
        return [entry[3] for entry in self._ring if entry[1] in ids]

    def after(self, at: float, most: int) -> list[Decision]:
        found: list[Decision] = []
        for entry in reversed(self._ring.copy()):
            if entry[0] <= at or len(found) >= most:
                break
            found.append(Decision.of(entry))
        return found[::-1]

    def since(self) -> float | None:
        """Return the time of the oldest decision if older ones were dropped, else None."""
        return self._ring[0][0] if len(self._ring) == self._ring.maxlen else None


def _concerns(decision: Decision, name: str) -> bool:
    return (
        name in (decision.id, decision.key, decision.name)
        or name in decision.functions
        or any(executor.name == name for executor in decision.picked)
    )


def _describe(decision: Decision, policy: str, table: ExecutorTable) -> Iterator[TraceLine]:
    key = f", result to key {decision.key}" if decision.key and decision.key != decision.id else ""
    yield decision.came_at, f"call {decision.id or '(without an id)'} of {decision.name} came{key}"
    if decision.came_at < decision.at:
        until = " until an executor had room" if decision.picked else ""
        yield decision.at, f"it waited for {decision.at - decision.came_at:.3f} s{until}"
    for number in range(max(len(decision.sizes), len(decision.picked))):
        function = decision.functions[number]
        available, overloaded = decision.sizes[min(number, len(decision.sizes) - 1)]
        candidates = f"{available} available and {overloaded} overloaded candidates"
        if number < len(decision.picked):
            executor = decision.picked[number]
            gone = "" if table.executors.get(executor.address) is executor else ", which is gone by now,"
            yield decision.at, f"{function}: policy {policy} picked {executor.name}{gone} of {candidates}"
        else:
            yield decision.at, f"{function}: policy {policy} picked none of {candidates}"
    if decision.refused:
        yield decision.at, f"{'refused' if decision.sizes else 'not sent'}: {decision.refused}"
