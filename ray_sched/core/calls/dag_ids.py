"""Distinguishes a deleted DAG from a later one of the same name: see `plans.py`."""

from __future__ import annotations

from typing import NamedTuple


class DagId(NamedTuple):
    name: str
    generation: int = 0
    """How often a DAG of this name was deleted before."""

    @property
    def when_deleted(self) -> str:
        """The name under which a deleted DAG keeps its pins, until its pending calls have ended."""
        return f"{self.name}~deleted-{self.generation}"
