"""The latest events, for `ray-sched why`.

- Recording costs one append of a tuple. The text is formatted only when somebody asks for it.
- Each history keeps a fixed number of entries, and says how far back it goes.
- It has ids, names and addresses, never arguments and results.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final, NamedTuple

TraceLine = tuple[float, str]
"""When something happened (in the clock of the entries), and what."""

MAX_FOUND = 50
"""The most entries that one query returns. It returns the latest."""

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
        self.add: Callable[[tuple[Any, ...]], None] = self._entries.append
        """Appends the fields of an `Entry`. The hot path uses this, because it is faster than `note`."""

    def report_to(self, on_entry: Callable[[Entry], None] | None) -> None:
        """Also pass each further entry to `on_entry`, if there is one."""
        if on_entry is None:
            return

        def add(fields: tuple[Any, ...]) -> None:
            self._entries.append(fields)
            on_entry(Entry(*fields))

        self.add = add

    def note(self, at: float, names: tuple[str, ...], what: str, *facts: Any) -> None:
        self.add((at, names, what, facts, REQUEST.get()))

    def about(self, name: str) -> list[TraceLine]:
        """Return the latest entries with this name or request id, oldest first."""
        entries = [Entry(*entry) for entry in self._entries.copy()]
        found = [entry for entry in entries if name in entry.names or name == entry.request]
        return [(entry.at, entry.text()) for entry in found[-MAX_FOUND:]]

    def as_texts(self) -> list[tuple[Any, ...]]:
        """Return the fields of all entries for another process's `add`, with finished texts."""
        entries = [Entry(*entry) for entry in self._entries.copy()]
        return [(entry.at, entry.names, "{}", (entry.text(),), entry.request) for entry in entries]

    def since(self) -> float | None:
        """Return the time of the oldest entry if older ones were dropped, else None."""
        entries = self._entries
        return float(entries[0][0]) if len(entries) == entries.maxlen else None
