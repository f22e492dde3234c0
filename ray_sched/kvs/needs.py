"""Which keys of the store need which others: see `core/calls/holders.py`.

A needed key stays although it has expired or was removed. That holds only while the key that needs it stays,
too. So keys that only need each other are removed.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

CREATE_NEEDS: Final = "CREATE TABLE needs (holder TEXT PRIMARY KEY, keys TEXT NOT NULL) WITHOUT ROWID"
"""`keys` is a JSON array."""
CREATE_USES: Final = (
    "CREATE TABLE IF NOT EXISTS uses (holder TEXT, key TEXT, PRIMARY KEY (holder, key)) WITHOUT ROWID",
    "CREATE INDEX IF NOT EXISTS uses_by_key ON uses (key)",
    """CREATE TRIGGER IF NOT EXISTS uses_of_removed AFTER DELETE ON jobs
    BEGIN DELETE FROM uses WHERE holder = old.id; END""",
    """CREATE TRIGGER IF NOT EXISTS uses_of_ended AFTER UPDATE ON jobs
    WHEN new.ended_at > 0 AND NOT (new.is_job AND new.state = 'failed')
    BEGIN DELETE FROM uses WHERE holder = old.id; END""",
)
"""The keys that rows of the Ingress need. A holder is a job's id, or `SCHEDULE` and a schedule's name."""
SCHEDULE: Final = "schedule "


class Needs:
    """The needs of keys, with an index for each direction."""

    def __init__(self) -> None:
        self._of: dict[str, frozenset[str]] = {}
        self._holders: dict[str, dict[str, None]] = {}
        self._in_folder: dict[str, dict[str, None]] = {}

    def of(self, holder: str) -> frozenset[str]:
        return self._of.get(holder, frozenset())

    def set(self, holder: str, keys: frozenset[str]) -> None:
        """Replace the keys that a holder needs."""
        before = self._of.pop(holder, frozenset())
        folder = holder[: holder.rfind("/") + 1]
        for key in before - keys:
            _discard(self._holders, key, holder)
        for key in keys - before:
            self._holders.setdefault(key, {})[holder] = None
        if keys:
            self._of[holder] = keys
            self._in_folder.setdefault(folder, {})[holder] = None
        elif before:
            _discard(self._in_folder, folder, holder)

    def holders_in(self, folder: str) -> list[str]:
        return [*self._in_folder.get(folder, ())]

    def holders_of(self, key: str) -> Iterator[str]:
        """Yield the keys that need a key, directly or through others. The search goes on only on demand."""
        seen = {key}
        unvisited = [iter(self._holders.get(key, ()))]
        while unvisited:
            holder = next(unvisited[-1], None)
            if holder is None:
                unvisited.pop()
            elif holder not in seen:
                seen.add(holder)
                yield holder
                unvisited.append(iter(self._holders.get(holder, ())))


def _discard(index: dict[str, dict[str, None]], name: str, holder: str) -> None:
    del index[name][holder]
    if not index[name]:
        del index[name]
