"""The versions of keys that a causal result depends on, because they were read for it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from ray_sched.kvs.vector_clock import VectorClock
from ray_sched.wire import cloudburst_pb2 as cb


class Dependencies:
    """`triggers` bring what the previous functions have read, and where it is cached."""

    def __init__(self, triggers: Iterable[cb.DagTrigger] = ()) -> None:
        self._clocks: dict[str, VectorClock] = {}
        self._triggers = tuple(triggers)
        for trigger in self._triggers:
            for version in trigger.dependencies:
                self.read(version.key, version.vector_clock)

    def read(self, key: str, clock: Mapping[str, int]) -> None:
        """Note that this version of a key was read. Versions without a clock are not causal, and are
        ignored."""
        if clock:
            seen = VectorClock(clock)
            self._clocks[key] = seen.merge(self._clocks.get(key, seen))

    def add_to(self, trigger: cb.DagTrigger) -> None:
        """Pass the dependencies on to the next function."""
        for key, clock in self._clocks.items():
            trigger.dependencies.add(key=key, vector_clock=dict(clock))
        for earlier in self._triggers:
            for address, versions in earlier.version_locations.items():
                trigger.version_locations[address].keys.extend(versions.keys)

    def of_write(self, key: str, writer: str) -> tuple[VectorClock, dict[str, VectorClock]]:
        """Return the clock for a write, and the versions of other keys that it depends on.

        The clock is later than those of all versions of the key that were read.
        """
        others = {name: clock for name, clock in self._clocks.items() if name != key}
        seen = self._clocks.get(key, VectorClock({}))
        return seen.merge(VectorClock({writer: seen.get(writer, 0) + 1})), others
