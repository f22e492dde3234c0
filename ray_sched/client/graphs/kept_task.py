"""The node for a large part of a persisted collection. Import this module only when Dask is in use."""

from __future__ import annotations

from typing import Any

from dask.task_spec import Task


class KeptTask(Task):
    """A task whose function is a `KeptPart`."""

    __slots__ = ()

    @property
    def block_fusion(self) -> bool:
        """Dask's `clone` gives a task another key in the graph, but not in the task. Fusing it would fail."""
        return True

    def result(self) -> Any:
        """Return the part. Code such as Dask's `assert_eq` expects values or futures in such a graph."""
        return self.func()
