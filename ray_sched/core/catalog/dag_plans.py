"""What makes a DAG valid, and the plan by which its calls are scheduled.

A plan holds the constant part of each function's schedule, already serialized. A call serializes its own part
once and appends it to each of them, because concatenated protobufs merge into one message.

In the Cloudburst protocol, a *schedule* announces one function of a DAG call to its executor, and a *trigger*
brings the result of a preceding function.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from graphlib import CycleError, TopologicalSorter
from typing import NamedTuple, TypeVar

from ray_sched.core.calls.destination import has_several_sinks
from ray_sched.errors import FunctionNotFoundError, InvalidDagError
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import kinds
from ray_sched.wire.codec import delimited, is_too_long
from ray_sched.wire.sizes import MAX_CALL_CPUS

BEGIN = "BEGIN"
"""The name of the scheduler as the trigger of the functions that begin a DAG."""

RESERVED = ("funcs/", "ray_sched/", "ANNA_METADATA|")
"""Prefixes of other keys in the key-value store, which a DAG with such a name would overwrite."""

MAX_PLAN_BYTES = 64 * 2**20
"""Limit for all schedules of a DAG. Each function's schedule contains the whole DAG."""

NAMES_SHOWN = 5
"""Names that an error message lists at most."""

T = TypeVar("T")


@dataclass(frozen=True)
class Limits:
    dag_functions: int = 1000
    name_bytes: int = 1024
    functions: int = 100_000
    dags: int = 10_000
    kinds: tuple[str, ...] = kinds.BUILT_IN


LIMITS = Limits()


class PlannedFunction(NamedTuple):
    """A function of a DAG."""

    name: str
    schedule: bytes
    """The constant part of its `DagSchedule`: the DAG, the target and its triggers."""
    key: bytes
    """The beginning of its entry in a schedule's map of arguments."""
    kind: str


class Plan(NamedTuple):
    name: str
    functions: tuple[PlannedFunction, ...]
    names: tuple[str, ...]
    sources: tuple[tuple[int, bytes], ...]
    """The functions that begin the DAG: the position of each, and the constant part of its `DagTrigger`."""
    is_chain: bool
    """Whether one executor can run the whole DAG without any loss of parallelism."""
    kinds: tuple[str, ...]
    """The kinds of executors that it needs. That of its first function comes first."""
    chain: tuple[str, ...]
    """The functions in an order in which they can run."""
    preceding: tuple[tuple[int, ...], ...]
    """For each function, the positions of the functions whose results it gets."""
    following: tuple[tuple[int, ...], ...]
    """For each function, the positions of the functions that get its result."""
    sinks: tuple[int, ...]
    dag: cb.Dag
    raw: bytes
    has_sizes: bool
    """Whether a function states `num_cpus` or `memory`."""


def plan_of(dag: cb.Dag) -> Plan:
    upstream = _upstream(dag)
    is_tree = len(dag.connections) == len(upstream) - 1 and all(len(s) <= 1 for s in upstream.values())
    functions = tuple(
        PlannedFunction(
            function.name,
            cb.DagSchedule(
                dag=dag, target_function=function.name, triggers=upstream[function.name] or [BEGIN]
            ).SerializeToString(deterministic=True),
            delimited(1, function.name.encode()),
            kinds.of_function(function),
        )
        for function in dag.functions
    )
    positions = {name: position for position, name in enumerate(upstream)}
    preceding = tuple(tuple(positions[source] for source in sources) for sources in upstream.values())
    following: list[list[int]] = [[] for _ in preceding]
    for position, sources in enumerate(preceding):
        for source in sources:
            following[source].append(position)
    has_sizes = any(function.num_cpus or function.memory for function in dag.functions)
    return Plan(
        has_sizes=has_sizes,
        chain=tuple(TopologicalSorter(upstream).static_order()),
        preceding=preceding,
        following=tuple(map(tuple, following)),
        sinks=tuple(position for position, sinks in enumerate(following) if not sinks),
        dag=dag,
        raw=dag.SerializeToString(),
        name=dag.name,
        functions=functions,
        names=tuple(upstream),
        sources=tuple(
            (position, cb.DagTrigger(target_function=name, source=BEGIN).SerializeToString())
            for position, (name, sources) in enumerate(upstream.items())
            if not sources
        ),
        kinds=tuple(
            dict.fromkeys(
                [*(f.kind for f in functions if not upstream[f.name]), *(f.kind for f in functions)]
            )
        ),
        is_chain=is_tree
        and not has_sizes
        and not has_several_sinks(dag)
        and len({kinds.of_function(function) for function in dag.functions}) == 1
        and all(function.type == cb.REGULAR and not function.batching for function in dag.functions),
    )


def validate_dag(dag: cb.Dag, is_registered: Callable[[str], bool], limits: Limits = LIMITS) -> None:
    """Check a DAG. Raises InvalidDagError, or FunctionNotFoundError for functions that are not registered."""
    if not dag.name:
        raise InvalidDagError("the DAG name must not be empty")
    _check_length("the name of a DAG", dag.name, limits)
    if dag.name.startswith(RESERVED):
        raise InvalidDagError(
            f"a DAG cannot be named {dag.name!r}: the prefixes {', '.join(RESERVED)} are reserved"
        )
    names = [function.name for function in dag.functions]
    for name in {*names}:
        _check_length(f"the name of a function of DAG {dag.name!r}", name, limits)
    if problem := next(_problems(dag, names, limits), None):
        raise InvalidDagError(f"DAG {dag.name!r} {problem}")
    missing = [name for name in names if not is_registered(name)]
    if missing:
        raise FunctionNotFoundError(
            f"DAG {dag.name!r} needs {_listed(missing)}: register every function before the DAG"
        )


def _problems(dag: cb.Dag, names: list[str], limits: Limits) -> Iterator[str]:
    """Yield what is wrong with the functions and connections. Later checks rely on earlier ones."""
    known, links = {*names}, [(link.source, link.sink) for link in dag.connections]
    if not names:
        yield "has no functions: name at least one"
    if len(names) > limits.dag_functions:
        yield f"has {len(names)} functions: the limit is {limits.dag_functions}"
    if (size := len(names) * dag.ByteSize()) > MAX_PLAN_BYTES:
        yield (
            f"is too large: each call sends the whole DAG to each of its {len(names)} functions, "
            f"{size} bytes in all; the limit is {MAX_PLAN_BYTES}"
        )
    for kind in (kind for kind in map(kinds.of_function, dag.functions) if kind not in limits.kinds):
        yield f"cannot run: {kinds.unknown(kind, limits.kinds)}"
    for function in (each for each in dag.functions if not 0 <= each.num_cpus <= MAX_CALL_CPUS):
        yield f"gives {function.name!r} {function.num_cpus:g} CPUs: the limit is {MAX_CALL_CPUS}"
    if "" in known:
        yield "has a function without a name"
    if BEGIN in known:
        yield f"has a function named {BEGIN!r}, which is a reserved name"
    if twice := _first_repeated(names):
        yield f"lists function {twice!r} twice: each function may appear only once"
    for name in (name for link in links for name in link if name not in known):
        yield f"links {name[:100]!r}, which is not among its functions"
    if repeated := _first_repeated(links):
        yield f"links {repeated[0]!r} to {repeated[1]!r} twice"
    try:
        TopologicalSorter(_upstream(dag)).prepare()
    except CycleError as error:
        yield f"has a cycle among {_listed(sorted({*error.args[1]}))}"
    for name in (name for name in dag.colocated if name not in known):
        yield f"colocates {name[:100]!r}, which is not among its functions"


def _upstream(dag: cb.Dag) -> dict[str, list[str]]:
    upstream: dict[str, list[str]] = {function.name: [] for function in dag.functions}
    for link in dag.connections:
        upstream[link.sink].append(link.source)
    return upstream


def _check_length(what: str, name: str, limits: Limits) -> None:
    if is_too_long(name, limits.name_bytes):
        raise InvalidDagError(
            f"{what}, {name[:30]!r}..., is too long: the limit is {limits.name_bytes} bytes"
        )


def _listed(names: list[str]) -> str:
    more = f" and {len(names) - NAMES_SHOWN} more" if len(names) > NAMES_SHOWN else ""
    return ", ".join(map(repr, names[:NAMES_SHOWN])) + more


def _first_repeated(items: Iterable[T]) -> T | None:
    return next((item for item, count in Counter(items).items() if count > 1), None)
