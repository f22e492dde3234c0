"""The Dask node for a large partition that `persist` has left on the executors.

Import this module only when Dask is in use.
"""

from __future__ import annotations

from typing import Any

from dask.task_spec import Task


class KeptTask(Task):
    """A task whose function is a `KeptPart`."""

    __slots__ = ()

    @property
    def block_fusion(self) -> bool:
        """Tell Dask not to fuse this task with others.

        Fusion would fail after Dask's `clone`, which changes a task's key in the graph, but not in the task.
        """
        return True

    def result(self) -> Any:
        """Return the part. Code such as Dask's `assert_eq` expects values or futures in such a graph."""
        return self.func()
