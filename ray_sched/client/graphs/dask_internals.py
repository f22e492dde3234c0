"""All uses of Dask's private names. Nothing here imports Dask before a graph is given.

`dask.task_spec` is public, but it lacks the conversion of older graphs, and in Dask 2025.4 also `Alias`.
"""

import sys
from collections.abc import Iterator, Mapping
from typing import Any, Final

from ray_sched.errors import RaySchedError

_TASK_SPEC: Final = ("Alias", "convert_legacy_graph", "_execute_subgraph")
_APPENDING: Final = ("dask.dataframe.io.hdf", "_pd_to_hdf"), ("dask.dataframe.io.sql", "_to_sql_chunk")


def task_spec() -> Any:
    """Return the module with the classes of Dask's nodes. Raises RaySchedError if Dask has changed it."""
    import dask.task_spec

    module = getattr(dask, "_task_spec", None)
    if not all(hasattr(module, name) for name in _TASK_SPEC):
        raise RaySchedError("ray_sched does not support this version of Dask: pip install 'ray-sched[dask]'")
    return module


def annotations_of(collection: Any) -> Mapping[str, Mapping[Any, Any]]:
    """Return the values of `dask.annotate`, by name and by the key of the task. Fallback: none."""
    found: Mapping[str, Mapping[Any, Any]] = getattr(collection, "__dask_annotations__", dict)()
    return found


def is_fused(node: Any) -> bool:
    """Return whether Dask has fused several tasks into this node."""
    return getattr(node, "func", None) is task_spec()._execute_subgraph


def is_appending(function: Any) -> bool:
    """Return whether a function of Dask writes its rows twice if it runs twice. Fallback: False."""
    return any(function is getattr(sys.modules.get(module), name, None) for module, name in _APPENDING)


def task_shuffles(expression: Any) -> Iterator[tuple[Any, Any]]:
    """Yield keys and tasks that replace the on-disk shuffles of data frames.

    Dask chooses those shuffles for every scheduler but its own, and they work only on one machine.
    Fallback: they stay, and a task that cannot reach their folder raises an error.
    """
    shuffles = sys.modules.get("dask.dataframe.dask_expr._shuffle")
    if shuffles is not None and hasattr(expression, "find_operations"):
        for on_disk in expression.find_operations(shuffles.DiskShuffle):
            operands = dict(zip(on_disk._parameters, on_disk.operands, strict=True), ignore_index=False)
            in_tasks = shuffles.TaskShuffle(*operands.values())
            yield from in_tasks._layer().items()
            for old, new in zip(on_disk.__dask_keys__(), in_tasks.__dask_keys__(), strict=True):
                yield old, task_spec().Alias(old, new)
