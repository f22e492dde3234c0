"""Implements the views of `ray_sched/policy/views.py`, which describes their properties.

A view copies nothing until it is read. So the cost of a decision depends on the policy, and not on the size
of the group.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from operator import attrgetter
from types import MappingProxyType
from typing import Any, Final

from ray_sched import policy
from ray_sched.core.calls.call import Call, Header, Size
from ray_sched.core.catalog.registry import GENERATED_MARK
from ray_sched.core.executors.availability import load_us
from ray_sched.core.executors.executor import Address, Executor
from ray_sched.core.executors.executor_pool import ExecutorPool, IndexedSet, by_node
from ray_sched.core.executors.executor_table import ExecutorTable

Nodes = Mapping[str, Collection[Executor]]
_functions_of: Final = attrgetter("functions")


class ReadOnlyExecutor:
    __slots__ = ("_executor", "_views")

    def __init__(self, executor: Executor, views: ExecutorViews) -> None:
        self._executor = executor
        self._views = views

    def __repr__(self) -> str:
        return f"<executor {self.name}>"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ReadOnlyExecutor) and other._executor.address == self._executor.address

    def __hash__(self) -> int:
        return hash(self._executor.address)

    @property
    def name(self) -> str:
        return self._executor.name

    @property
    def node(self) -> str:
        return self._executor.ip

    @property
    def labels(self) -> Mapping[str, str]:
        return MappingProxyType(self._executor.labels)

    @property
    def is_native(self) -> bool:
        return self._executor.takes_runs

    @property
    def load_s(self) -> float:
        return load_us(self._executor) / 1e6 + self._views.waiting_s(self._executor)

    @property
    def spare_cpus(self) -> float:
        return self._views.spare(self._executor).cpus

    @property
    def spare_memory(self) -> int:
        return self._views.spare(self._executor).memory

    @property
    def last_call_age_s(self) -> float:
        return max(0.0, self._views.now - self._executor.sent_at)

    @property
    def functions(self) -> Collection[str]:
        return frozenset(self._views.functions_of(self._executor))

    @property
    def cached_inputs(self) -> int:
        return self._views.table.cached_keys.counts.get(self._executor.ip, 0)

    @property
    def affinities(self) -> int:
        return self._views.table.affinities.counts.get(self._executor.address, 0)


class ExecutorViews(dict[Executor, ReadOnlyExecutor]):
    """The views of a table's executors. `now` is the time of the decision.

    `waiting_s` returns the expected run time of the calls that wait for an executor. `spare` returns what no
    call holds of its node.
    """

    def __init__(
        self,
        table: ExecutorTable,
        functions_of: Callable[[Executor], Collection[str]] = _functions_of,
        waiting_s: Callable[[Executor], float] = lambda executor: 0.0,
        spare: Callable[[Executor], Size] = lambda executor: Size(0.0, 0),
    ) -> None:
        self.table = table
        self.functions_of = functions_of
        self.waiting_s = waiting_s
        self.spare = spare
        self.now = 0.0

    def __missing__(self, executor: Executor) -> ReadOnlyExecutor:
        return self.setdefault(executor, ReadOnlyExecutor(executor, self))

    def at(self, address: Address) -> ReadOnlyExecutor:
        """Return the view of an executor, which may have been removed."""
        executor = self.table.executors.get(address)
        return ReadOnlyExecutor(Executor(*address), self) if executor is None else self[executor]

    def executor_of(self, view: object) -> Executor | None:
        """Return the present executor at the address of a view. A policy may have kept the view for long."""
        return (
            self.table.executors.get(view._executor.address) if isinstance(view, ReadOnlyExecutor) else None
        )


class _Executors(Sequence[policy.ExecutorView]):
    __slots__ = ("_executors", "_items", "_views")

    def __init__(self, views: ExecutorViews, executors: IndexedSet | Sequence[Executor]) -> None:
        self._views = views
        self._executors = executors
        self._items = executors.items if isinstance(executors, IndexedSet) else executors

    def __repr__(self) -> str:
        return repr([*self])

    def __len__(self) -> int:
        return len(self._items)

    def __iter__(self) -> Iterator[policy.ExecutorView]:
        return map(self._views.__getitem__, self._items)

    def __getitem__(self, position: Any) -> Any:
        return [*self][position] if isinstance(position, slice) else self._views[self._items[position]]

    def __contains__(self, view: object) -> bool:
        return self._views.executor_of(view) in self._executors


class ReadOnlyCandidates:
    """The executors that a policy may choose from.

    `usable` can take the call now. `find_nodes` returns all candidates by node, including the busy ones.
    Without it, only `usable` are candidates.
    """

    __slots__ = ("_find_nodes", "_free", "_nodes", "_usable", "_views")

    def __init__(
        self,
        views: ExecutorViews,
        usable: ExecutorPool | Sequence[Executor],
        find_nodes: Callable[[], Nodes] | None = None,
    ) -> None:
        self._views = views
        self._usable = usable
        self._free = _Executors(views, usable.available if isinstance(usable, ExecutorPool) else usable)
        self._find_nodes = find_nodes
        self._nodes: Nodes | None = None

    @property
    def _by_node(self) -> Nodes:
        if self._nodes is None:
            if self._find_nodes is not None:
                self._nodes = self._find_nodes()
            else:
                usable = self._usable
                self._nodes = usable.by_ip if isinstance(usable, ExecutorPool) else by_node(usable)
        return self._nodes

    @property
    def all(self) -> Sequence[policy.ExecutorView]:
        return [self._views[each] for there in self._by_node.values() for each in there]

    @property
    def free(self) -> Sequence[policy.ExecutorView]:
        return self._free

    @property
    def overloaded(self) -> Sequence[policy.ExecutorView]:
        usable = self._usable
        return _Executors(self._views, usable.overloaded) if isinstance(usable, ExecutorPool) else ()

    @property
    def nodes(self) -> Collection[str]:
        return self._by_node.keys()

    def on(self, node: str) -> Sequence[policy.ExecutorView]:
        return [*map(self._views.__getitem__, self._by_node.get(node, ()))]

    def where(self, condition: Callable[[policy.ExecutorView], object]) -> ReadOnlyCandidates:
        usable = ExecutorPool().only(each for each in self._usable if condition(self._views[each]))
        busy = (each for there in self._by_node.values() for each in there if each not in self._usable)
        nodes = by_node([*usable.available, *(each for each in busy if condition(self._views[each]))])
        return ReadOnlyCandidates(self._views, usable, lambda: nodes)

    def __contains__(self, view: object) -> bool:
        if (executor := self._views.executor_of(view)) is None:
            return False
        return executor in self._usable or executor in self._by_node.get(executor.ip, ())


class ReadOnlyCall:
    """The view of a call of which only the `references` are known, as for a DAG on Cloudburst executors."""

    __slots__ = ("_call", "_function", "_inputs", "_references", "_views", "caller_on")
    can_wait = False

    def __init__(
        self, call: Call, function: str, views: ExecutorViews, references: Sequence[str] = ()
    ) -> None:
        self._call = call
        self._function = function
        self._views = views
        self._references = references
        self.caller_on: policy.ExecutorView | None = None
        self._inputs: Sequence[policy.Input] | None = None

    @property
    def function(self) -> str:
        return self._function.partition(GENERATED_MARK)[0]

    @property
    def options(self) -> Mapping[str, Any]:
        return _options_of(self._call.header)

    @property
    def is_job(self) -> bool:
        return self._call.header.options.detached

    @property
    def waited_s(self) -> float:
        return max(0.0, self._views.now - self._call.changed_at)

    @property
    def inputs(self) -> Sequence[policy.Input]:
        if self._inputs is None:
            self._inputs = (*self._find_inputs(),)
        return self._inputs

    @property
    def has_read_inputs(self) -> bool:
        return self._inputs is not None

    def _find_inputs(self) -> list[policy.Input]:
        return self._stored(self._references)

    def _stored(self, keys: Iterable[str]) -> list[policy.Input]:
        cached = self._views.table.cached_keys
        return [
            policy.Input(key, frozenset(cached.ips.get(key, ())), cached.miss_s(key, self._function))
            for key in keys
        ]

    @property
    def locations(self) -> Sequence[str]:
        header = self._call.header
        return (*header.fields.locations,) if header.has_locations and not header.is_dag else ()

    @property
    def failed_on(self) -> Sequence[policy.ExecutorView]:
        return ()

    @property
    def fails_by_itself(self) -> bool:
        return False

    @property
    def suspects(self) -> Mapping[policy.ExecutorView, policy.Suspicion]:
        return {}

    @property
    def warm_on(self) -> Sequence[policy.ExecutorView]:
        return ()

    @property
    def warm_up_s(self) -> float:
        return self._views.table.affinities.warm_up_s(self._function)

    @property
    def loaded_on(self) -> Sequence[policy.ExecutorView]:
        return ()


@lru_cache(maxsize=256)
def _options_of(header: Header) -> Mapping[str, Any]:
    options = header.options
    names = {
        name: getattr(options, name) or None
        for name in ("affinity", "key", "kind", "limit", "lock", "num_cpus", "memory")
    }
    numbers = {"priority": options.priority, "retries": options.retries}
    return MappingProxyType({**names, **numbers, "time_limit_s": options.time_limit_ms / 1e3 or None})
