"""Decides how long DAGs with generated names, and their pins, last.

Such a DAG belongs to the programs that have registered it. Jobs and functions may call it after these
programs have ended, so it exists until nobody has registered it for `EXPIRES_S`. But its pins may each take a
whole executor, and native executors run it without them. So the pins end with the DAG's last program.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import Final

from ray_sched.core.catalog.registry import EXPIRES_S, is_private

UNKNOWN_PROGRAM_S: Final = 3600.0
"""How long the pins last if the program is not known, as after a restart."""


class UnnamedDags:
    """Tracks who uses the DAGs with generated names.

    The methods ignore the names of other DAGs. Times are seconds of the monotonic clock.
    """

    def __init__(self) -> None:
        self._used_at: dict[str, float] = {}
        self._programs: dict[str, set[str]] = {}
        self._unknown_until: dict[str, float] = {}

    def on_registered(self, dag: str, program: str, now: float) -> None:
        """Note that a program has registered a DAG. `program` is "" if it is not known."""
        if not is_private(dag):
            return
        self._used_at[dag] = now
        programs = self._programs.setdefault(dag, set())
        if program:
            programs.add(program)
        else:
            self._unknown_until[dag] = now + UNKNOWN_PROGRAM_S

    def __contains__(self, dag: str) -> bool:
        return dag in self._used_at

    def keep(self, dags: Iterable[str], now: float) -> None:
        """Restart the time to live of these DAGs."""
        self._used_at.update({dag: now for dag in dags if dag in self._used_at})

    def forget(self, dag: str) -> None:
        for by_dag in self._used_at, self._programs, self._unknown_until:
            by_dag.pop(dag, None)

    def expired(self, now: float) -> list[str]:
        return [dag for dag, used_at in self._used_at.items() if now - used_at >= EXPIRES_S]

    def programs(self) -> set[str]:
        return {program for programs in self._programs.values() for program in programs}

    def on_ended(self, ended: Container[str]) -> None:
        for dag, programs in self._programs.items():
            self._programs[dag] = {program for program in programs if program not in ended}

    def is_abandoned(self, dag: str, now: float) -> bool:
        """Return whether no program needs the pins of a DAG."""
        return self._programs.get(dag) == set() and now >= self._unknown_until.get(dag, now)
