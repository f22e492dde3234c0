"""Turns what Dask gives to a scheduler into a graph whose tasks can run on several machines."""

from __future__ import annotations

import contextlib
import pickle
import shutil
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from ray_sched.client.graphs import dask_internals
from ray_sched.client.graphs.tasks import ShuffleFolder
from ray_sched.errors import InvalidArgumentError
from ray_sched.serialization import pickler

Key = Any
Graph = dict[Key, Any]
"""Dask's `GraphNode`s."""


def graph_of(collection: Any) -> Graph:
    if not isinstance(collection, Mapping):
        collection = {**collection.__dask_graph__(), **dict(dask_internals.task_shuffles(collection))}
    return dict(dask_internals.task_spec().convert_legacy_graph(collection))


def needed_for(graph: Graph, wanted: Iterable[Key]) -> Graph:
    """Return the part of a graph on which some keys depend."""
    needed, left = Graph(), [*wanted]
    while left:
        if (key := left.pop()) not in needed:
            if key not in graph:
                raise InvalidArgumentError(
                    f"the graph has no task {key!r}: if a collection was persisted on a Dask cluster, "
                    "compute it there"
                )
            needed[key] = node = graph[key]
            left += node.dependencies
    return needed


def make_shuffle_folders(graph: Graph, at_end: contextlib.ExitStack) -> None:
    """Make the folders for shuffles on disk here. An executor would remove one when its task ends."""
    from dask.task_spec import DataNode

    for key, node in graph.items():
        is_single = type(key) is tuple and len(key) == 1 and not node.dependencies
        if is_single and str(key[0]).startswith(("partd-", "zpartd-")):
            folder = ShuffleFolder(pickle.loads(pickler.dumps(node))({}))  # a copy has no buffer
            at_end.callback(shutil.rmtree, folder.path, ignore_errors=True)
            graph[key] = DataNode(key, folder)


def unfused(key: Key, node: Any) -> Graph:
    """Return the tasks that Dask has fused into one, or nothing. Each follows its inputs; `key` is last."""
    from dask.task_spec import DataNode, GraphNode, TaskRef
    from dask.utils import key_split

    if not dask_internals.is_fused(node):
        return {}
    inner, last, names, *inputs = node.args
    # The tasks for other blocks may have the same inner keys.
    new_keys = {old: (key_split(old), key, number) for number, old in enumerate([*names, *inner])}
    pieces = Graph()
    for old, given in zip(names, inputs, strict=True):
        new = new_keys[old]
        if isinstance(given, TaskRef):
            pieces[new] = dask_internals.task_spec().Alias(new, given.key)
        else:
            pieces[new] = given if isinstance(given, GraphNode) else DataNode(new, given)
    tasks = {old: DataNode(old, None) for old in names} | inner
    for old in in_order(tasks):
        if old in inner:
            pieces[new_keys[old]] = inner[old].substitute(new_keys, key=new_keys[old])
    return pieces | {key: dask_internals.task_spec().Alias(key, new_keys[last])}


def in_order(graph: Graph) -> Iterator[Key]:
    """Yield the keys by Dask's priorities. These put some nodes that only have data after their users."""
    from dask.order import order

    seen: set[Key] = set()
    left = sorted(graph, key=order(graph).__getitem__, reverse=True)
    while left:
        if missing := graph[left[-1]].dependencies - seen:
            left += missing
        elif (key := left.pop()) not in seen:
            seen.add(key)
            yield key
