"""Vector clocks, which order the versions of a key.

A version's vector clock says for each writer how many of its writes the version includes. A version replaces
all versions whose writes it includes. Of two versions that each lack a write of the other, both are kept:
they are concurrent.
"""

from __future__ import annotations

from collections.abc import Mapping


class VectorClock(dict[str, int]):
    """The number of writes by writer, without zeros. Never change a clock: clocks are keys of
    dictionaries."""

    def __init__(self, counts: Mapping[str, int]) -> None:
        super().__init__({writer: count for writer, count in counts.items() if count})

    def __hash__(self) -> int:  # type: ignore[override]
        return hash(frozenset(self.items()))

    def merge(self, other: VectorClock) -> VectorClock:
        return VectorClock(
            {writer: max(self.get(writer, 0), other.get(writer, 0)) for writer in {*self, *other}}
        )

    def dominates(self, other: VectorClock) -> bool:
        """Return whether this clock includes all writes of `other`, and more."""
        return self != other and all(self.get(writer, 0) >= count for writer, count in other.items())
