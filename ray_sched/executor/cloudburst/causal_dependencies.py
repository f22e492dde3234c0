"""Tracks the versions of the store keys that a call has read, for Cloudburst's causal consistency."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from ray_sched.kvs.vector_clock import VectorClock
from ray_sched.wire import shared_pb2


class Dependencies:
    """The key versions that one call has read.

    `versions` are those from the preceding functions of its DAG.
    """

    def __init__(self, versions: Iterable[shared_pb2.KeyVersion] = ()) -> None:
        self._clocks: dict[str, VectorClock] = {}
        for version in versions:
            self.read(version.key, version.vector_clock)

    def read(self, key: str, clock: Mapping[str, int]) -> None:
        """Note that this version of a key was read. Versions without a clock are not causal, and are
        ignored."""
        if clock:
            seen = VectorClock(clock)
            self._clocks[key] = seen.merge(self._clocks.get(key, seen))

    def versions(self) -> list[shared_pb2.KeyVersion]:
        """Return the dependencies for the next function."""
        return [
            shared_pb2.KeyVersion(key=key, vector_clock=dict(clock)) for key, clock in self._clocks.items()
        ]

    def of_write(self, key: str, writer: str) -> tuple[VectorClock, dict[str, VectorClock]]:
        """Return the clock for a write, and the versions of other keys that it depends on.

        The clock is later than those of all versions of the key that were read.
        """
        others = {name: clock for name, clock in self._clocks.items() if name != key}
        seen = self._clocks.get(key, VectorClock({}))
        return seen.merge(VectorClock({writer: seen.get(writer, 0) + 1})), others
