"""The functions and DAGs that exist.

The name of a DAG is reserved while the DAG is being created. So if two clients create a DAG of the same name,
one of them succeeds, and a failed creation leaves nothing behind. It is also reserved while the DAG is being
deleted, so that the deletion cannot destroy a new DAG of that name. After that, the DAG *drains*: its name is
free, but its calls still need its functions and pins.
"""

from __future__ import annotations

import unicodedata
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from ray_sched.core.calls.dag_ids import DagId
from ray_sched.core.catalog.dag_plans import LIMITS, Limits, validate_dag
from ray_sched.core.generated_names import GENERATED_MARK as GENERATED_MARK
from ray_sched.errors import (
    BadMessageError,
    DagExistsError,
    InvalidArgumentError,
    NoResourcesError,
    NoSuchDagError,
    QueueFullError,
)
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import parse

FUNCTIONS: Final = "funcs/"
"""The prefix of the store keys of functions."""
FUNCTION_RECORDS: Final = "ray_sched/catalog/functions/"
"""The prefix for each public function's `FunctionRecord`, with its kind and settings."""
EXPIRES_S: Final = 86_400
"""An unused DAG expires after this time, if its name was generated."""
PROGRAM: Final = f"program{GENERATED_MARK}"
"""The beginning of the names under which the source files of programs are stored like functions."""
RUN: Final = "run"
"""The name of the variable that says which run of a program has sent a function."""


def is_deleted_dag(stored: bytes) -> bool:
    """Return whether the value at a DAG's name marks it as deleted. An empty value does, too."""
    try:
        return not stored or parse(cb.Dag, stored).is_deleted
    except BadMessageError:
        return False


def is_private(function: str) -> bool:
    """Return whether a function is *private*: its name was generated, and its callers have its modules."""
    return GENERATED_MARK in function


def private_functions_of(dags: Iterable[cb.Dag]) -> list[str]:
    """Return the private functions that DAGs contain or call. They must not expire before the DAGs."""
    names = {name for dag in dags for name in (*dag.callees, *(each.name for each in dag.functions))}
    return sorted(filter(is_private, names))


def arguments_of(dag: str) -> str:
    """Return the name of the function that gets the arguments of a DAG which was written in Python."""
    return f"{dag}/arguments{GENERATED_MARK}"


def check_receivers(
    dag: str, functions: Sequence[str], given: Mapping[str, cb.Arguments], *, is_strict: bool = False
) -> None:
    """Raise InvalidArgumentError if a call has arguments for a function that its DAG lacks.

    The DAG may have been replaced while the call waited. An empty list counts only if `is_strict`.
    """
    for name in given:
        if name not in functions and (is_strict or given[name].values):
            hint = f"pass arguments for {', '.join(functions)}"
            if arguments_of(dag) in functions:
                hint = "it was written as a Python function, so pass its arguments as a list"
            raise InvalidArgumentError(f"DAG {dag!r} has no function {name!r}: {hint}")


def kept_arguments_of(dag: DagId) -> str:
    """Return the name of the copy of `arguments_of` that the calls of a deleted DAG use."""
    return f"{arguments_of(dag.name)}{dag.generation}"


def dag_of_arguments(function: str) -> str:
    """Return the DAG for which `arguments_of` gives this name; "" if there is none."""
    dag = function.rpartition("/")[0]
    return dag if function == arguments_of(dag) else ""


def is_named_by_content(function: str) -> bool:
    """Return whether a function's name has a hash of its code, so that the code never changes."""
    return is_private(function) and not dag_of_arguments(function)


def check_new_name(what: str, name: str) -> None:
    """Raise InvalidArgumentError for control characters and line ends, which break tables, logs and URLs."""
    if bad := [character for character in name if unicodedata.category(character) in ("Cc", "Zl", "Zp")]:
        raise InvalidArgumentError(
            f"{what} cannot have the name {name[:100]!r}: the character {bad[0]!r} is not allowed in it"
        )


class KnownDag(NamedTuple):
    """A DAG, with the fields of its `DagRecord`. A DAG of an older scheduler has no owner."""

    dag: cb.Dag
    generation: int = 0
    owner: str = ""
    replicas: int = 0
    """0 for a DAG with a generated name whose programs have ended."""
    is_pinned_here: bool = False
    """True if this group pins the functions. Otherwise it uses the pins of another group."""

    @property
    def id(self) -> DagId:
        return DagId(self.dag.name, self.generation)

    @property
    def pins(self) -> int:
        """How often this group pins each function."""
        return self.replicas if self.is_pinned_here else 0

    @property
    def functions(self) -> set[str]:
        return {function.name for function in self.dag.functions}

    def serialized(self) -> bytes:
        """Return the DAG with its generation. Protobuf reads concatenated messages as one."""
        return self.dag.SerializeToString() + cb.Dag(generation=self.generation).SerializeToString()


class Registry:
    def __init__(self, limits: Limits = LIMITS) -> None:
        self._limits = limits
        self._functions: set[str] = set()
        self._dags: dict[str, KnownDag] = {}
        self._creating: set[str] = set()
        self._deleting: set[str] = set()
        self.draining: dict[DagId, KnownDag] = {}
        """The deleted DAGs that may still have calls."""

    def counts(self) -> tuple[int, int]:
        """Return the numbers of functions and DAGs."""
        return len(self._functions), len(self._dags)

    # --- functions ---

    def check_capacity_for_function(self, name: str) -> None:
        """Raise NoResourcesError if the function is new and the limit of functions is reached."""
        if len(self._functions) >= self._limits.functions and name not in self._functions:
            raise NoResourcesError(
                f"{self._limits.functions} functions are registered, which is the limit "
                "(scheduler.max_functions)"
            )

    def add_function(self, name: str) -> None:
        """Remember a function, unless the limit is reached. The rest are looked up in the store."""
        if len(self._functions) < self._limits.functions:
            self._functions.add(name)

    def remove_function(self, name: str) -> None:
        self._functions.discard(name)

    def dags_with(self, function: str) -> list[str]:
        """Return the DAGs that have a function."""
        return sorted({known.dag.name for known in self._in_use() if function in known.functions})

    def lasting_callees(self) -> set[str]:
        """Return the private functions that the DAGs with public names call."""
        public = [known.dag for known in self._in_use() if not is_private(known.dag.name)]
        return {callee for dag in public for callee in dag.callees}

    def functions(self, prefix: str = "") -> list[str]:
        return sorted(name for name in self._functions if name.startswith(prefix))

    def has_function(self, name: str) -> bool:
        return name in self._functions

    # --- DAGs ---

    def begin_create(self, dag: cb.Dag, *, replace: bool = False) -> None:
        """Reserve the name of a new DAG until `commit` or `abort`.

        A DAG of that name may exist only with `replace`. It then stays until `commit`. If the name is
        reserved, `replace` raises QueueFullError, after which clients repeat their request.
        """
        if dag.name in self._dags and not replace:
            raise DagExistsError(f"DAG {dag.name!r} already exists: delete it first, or choose another name")
        if dag.name in self.changing_dags():
            raise (QueueFullError if replace else DagExistsError)(
                f"DAG {dag.name!r} is being deleted or created: try again"
            )
        self.check(dag, self.has_function)
        self._creating.add(dag.name)

    def check(self, dag: cb.Dag, is_registered: Callable[[str], bool]) -> None:
        """Raise as `validate_dag` does, or NoResourcesError if the limit of DAGs is reached."""
        validate_dag(dag, is_registered, self._limits)
        if (
            dag.name not in self._dags
            and len(self._dags) + len(self._creating - {dag.name}) >= self._limits.dags
        ):
            raise NoResourcesError(
                f"{self._limits.dags} DAGs exist, which is the limit: delete one (scheduler.max_dags)"
            )

    def reserve(self, name: str) -> bool:
        """Reserve a name until `commit` or `abort`. Return False if it is reserved already."""
        is_free = name not in self._creating and name not in self._deleting
        if is_free:
            self._creating.add(name)
        return is_free

    def update(self, known: KnownDag) -> None:
        """Change the fields of a DAG that exists. A reservation of its name stays."""
        self._dags[known.dag.name] = known

    def commit(self, known: KnownDag) -> None:
        """Add or replace a DAG."""
        self._creating.discard(known.dag.name)
        self._dags[known.dag.name] = known

    def abort(self, name: str) -> None:
        self._creating.discard(name)

    def begin_delete(self, name: str) -> None:
        """Reserve the name of an existing DAG until `end_delete`. Raises NoSuchDagError."""
        self.dag(name)
        if name in self._deleting:
            raise NoSuchDagError(f"no DAG {name!r} exists: another client is deleting it")
        self._deleting.add(name)

    def remove(self, name: str) -> KnownDag:
        """Remove a DAG, and add it to `draining`. Raises NoSuchDagError."""
        known = self.dag(name)
        self.draining[known.id] = self._dags.pop(name)
        return known

    def end_delete(self, name: str) -> None:
        """Free the name, whether the DAG was deleted or not."""
        self._deleting.discard(name)

    def next_generation(self, name: str, stored: int) -> int:
        """Return the generation of a DAG that is created now. `stored` is that in its `DagRecord`."""
        if name in self._dags:
            return max(stored, self._dags[name].generation)
        return max([stored, *(id.generation + 1 for id in self.draining if id.name == name)])

    def _in_use(self) -> list[KnownDag]:
        return [*self._dags.values(), *self.draining.values()]

    def changing_dags(self) -> list[str]:
        """Return the DAGs whose creation or deletion has not ended."""
        return sorted(self._creating | self._deleting)

    def dag(self, name: str) -> KnownDag:
        known = self._dags.get(name)
        if known is None:
            raise NoSuchDagError(f"no DAG {name!r} exists: create it first; ray-sched status lists the DAGs")
        return known

    def only_in(self, known: KnownDag) -> set[str]:
        """Return the functions of this DAG that no other DAG needs pinned."""
        functions = known.functions
        for other in self._in_use():
            if other.id != known.id and (other.replicas or not other.owner):
                functions -= other.functions
        return functions

    def has_dag(self, name: str) -> bool:
        return name in self._dags

    def dags(self) -> dict[str, KnownDag]:
        """Return all DAGs by name. Read-only."""
        return self._dags
