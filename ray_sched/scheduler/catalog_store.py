"""Keep functions and DAGs in the key-value store.

Cloudburst uses the same store keys for functions (`funcs/NAME`), for their index
(`funcs/index-allfuncs`), and for DAGs (the DAG's name). Each public function and each DAG also has a
*record* below `ray_sched/catalog/`, with what only native groups know. A deleted DAG stays, with the mark
`is_deleted`, and so does its record. Deleted DAGs that still have calls are at `ray_sched/draining/GROUP`.

Write a function or a DAG only within `CatalogVersions.changing`, so that other groups notice it.
"""

from __future__ import annotations

import hashlib
import logging
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Final, TypeVar

from ray_sched.client.options import OF_FUNCTIONS
from ray_sched.client.uploads.forwarder import Forwarder
from ray_sched.config import Config
from ray_sched.core.calls.holders import HOLDS, UNHELD_S
from ray_sched.core.catalog.function_settings import Traits
from ray_sched.core.catalog.members import catalog_name
from ray_sched.core.catalog.registry import (
    FUNCTION_RECORDS,
    FUNCTIONS,
    GENERATED_MARK,
    KnownDag,
    arguments_of,
    kept_arguments_of,
    private_functions_of,
)
from ray_sched.core.catalog.releases import DEPLOYED, REMOVED
from ray_sched.core.slices import in_slices
from ray_sched.core.values.needs import needs_in
from ray_sched.errors import (
    BadMessageError,
    InvalidArgumentError,
    KvsError,
    LatticeMismatchError,
    RaySchedError,
)
from ray_sched.kvs.change_counters import ChangeCounters, Count
from ray_sched.kvs.client import KvsClient, links_of
from ray_sched.kvs.lattices import LWW, Lattice, SetLattice, SingleCausal, type_name
from ray_sched.kvs.objects import payload_of
from ray_sched.signatures.signature import SIGNATURES, traits_in
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.apps_pb2 import DeployedFunction
from ray_sched.wire.codec import parse
from ray_sched.wire.internal_pb2 import DagRecord, FunctionRecord

log = logging.getLogger(__name__)

Record = TypeVar("Record", DagRecord, FunctionRecord)

FUNCTION_INDEX: Final = "funcs/index-allfuncs"
DAG_RECORDS: Final = "ray_sched/catalog/dags/"
DRAINING: Final = "ray_sched/draining/"
KEYS_AT_ONCE: Final = 500
HANDOVER_S: Final = 120
"""A replaced or deleted DAG holds its functions for this time. By then, its calls hold them in all groups."""
MAX_VERSION: Final = 2**32 - 1
"""Highest value in a vector clock on the wire."""


class CatalogStore:
    """The catalog in the store. Thread-safe. Methods wait, and raise KvsError or TimedOutError on failure."""

    def __init__(self, config: Config, kvs: KvsClient) -> None:
        self._kvs = kvs
        self._address = config.address
        self._max_name_bytes = config.constants.max_name_bytes
        self._max_replicas = config.constants.max_executors
        self._is_causal = config.kvs.consistency == "causal"
        self._has_holders = config.store_has_holders
        self._name = catalog_name(config)
        self.changes = ChangeCounters(config.kvs_host)
        self._counts: dict[str, Count | None] = {}
        """How often each DAG had changed when it was looked at last."""
        self._functions_count: Count | None = None
        """How often the index of functions had changed when `new_functions` last succeeded."""

    # --- functions ---

    def take_upload(self, key: str) -> bytes:
        """Return and remove the body of a function that a client has uploaded to this store key.

        Raises BadMessageError if this is not the store key of an upload.
        """
        if not key.startswith(FUNCTIONS) or GENERATED_MARK not in key:
            raise BadMessageError(f"{key[:100]!r} is not the key of an uploaded function")
        body = self._kvs.get_bytes(key)
        if body is None:
            raise KvsError(f"the key-value store has no {key!r}: register the function again")
        self._kvs.remove(key)
        return body

    def check_function_name(self, name: str) -> None:
        """Raise InvalidArgumentError if no function can be stored under this name."""
        if not name:
            raise InvalidArgumentError("the function name must not be empty")
        if FUNCTIONS + name == FUNCTION_INDEX:
            raise InvalidArgumentError(f"{name!r} is reserved for the function index: choose another name")

    def store_function(
        self, function: cb.Function, record: FunctionRecord, had_signature: bool = False
    ) -> None:
        """Write a function's body, signature and record, and add it to the index.

        Raises BadMessageError for a bad name.
        """
        self.check_function_name(function.name)
        key = FUNCTIONS + function.name
        written: dict[str, Lattice] = {FUNCTION_INDEX: SetLattice(frozenset([key.encode()]))}
        if self._is_causal:
            written[key] = SingleCausal({"base": self._next_version(key)}, frozenset([function.body]))
        else:
            written[key] = self._kvs.last_write(key, function.body)
        record_key = FUNCTION_RECORDS + function.name
        written[record_key] = self._kvs.last_write(record_key, record.SerializeToString())
        if function.signature or had_signature:
            signature_key = SIGNATURES + function.name
            written[signature_key] = self._kvs.last_write(signature_key, function.signature.encode())
        self._kvs.put_many(written, replaces=True, links=links_of(key, needs_in(function.body)))

    def store_deployed(self, function: DeployedFunction) -> None:
        """Write what clients read of a deployed function. Its code is in its release."""
        name = function.name
        body = Forwarder(self._address, name).body()
        message = cb.Function(name=name, body=body, signature=function.signature)
        self.store_function(message, FunctionRecord(deployed_at=self._name), had_signature=True)
        # The mark is written last, because a client that finds it reads the body.
        values = {DEPLOYED + name: b"1", OF_FUNCTIONS + name: function.options}
        self._kvs.put_many({key: self._kvs.last_write(key, value) for key, value in values.items()})

    def is_deployed(self, function: str) -> bool:
        return bool(self._kvs.get_bytes(DEPLOYED + function))

    def erase_function(self, name: str) -> None:
        """Remove a function. Its name stays in the index, which can only grow."""
        self._kvs.put_bytes(REMOVED + name, repr(time.time() if self.is_deployed(name) else 0).encode())
        for prefix in (FUNCTIONS, SIGNATURES, OF_FUNCTIONS, DEPLOYED, FUNCTION_RECORDS):
            self._kvs.remove(prefix + name)

    def traits(self, functions: Sequence[str]) -> dict[str, Traits]:
        """Return the traits of public functions."""
        found = self._read_all(SIGNATURES, functions)
        return {name: traits_in(each.value if isinstance(each, LWW) else b"") for name, each in found}

    def function_records(self, functions: Sequence[str]) -> dict[str, FunctionRecord]:
        return self._records(FunctionRecord, FUNCTION_RECORDS, functions)

    def _records(self, kind: type[Record], prefix: str, names: Sequence[str]) -> dict[str, Record]:
        """Return the records that the store has. Log values that are not records."""
        records = {}
        for name, stored in self._read_all(prefix, names):
            try:
                if stored is not None:
                    records[name] = parse(kind, _bytes_in(stored))
            except BadMessageError as error:
                log.warning("key=%s has no valid record: %s", prefix + name, error)
        return records

    def _read_all(self, prefix: str, names: Sequence[str]) -> Iterator[tuple[str, Lattice | None]]:
        for some in in_slices([prefix + name for name in names], KEYS_AT_ONCE):
            yield from ((key.removeprefix(prefix), each) for key, each in self._kvs.get_many(some).items())

    def _next_version(self, key: str) -> int:
        """Return the next version of a causal value. A higher version replaces the stored one.

        The first version is 1, as in Cloudburst programs.
        """
        stored = self._kvs.get(key)
        version = stored.vector_clock.get("base", 0) + 1 if isinstance(stored, SingleCausal) else 1
        if version > MAX_VERSION:
            raise KvsError(f"{key!r} is stored with the highest possible version: use another name")
        return version

    def store_expiring(self, function: cb.Function) -> None:
        """Write a function that lives while it has a holder, and is not in the index."""
        body, holder = function.body, function.holder
        ttl_s = UNHELD_S if holder else 0
        self._kvs.put_expiring(FUNCTIONS + function.name, body, ttl_s, needs=needs_in(body), holder=holder)

    def copy_function(self, name: str, copy: str) -> None:
        """Store a function under another name, for a deleted DAG."""
        if (stored := self._kvs.get(FUNCTIONS + name)) is not None:
            body = payload_of(stored)
            ttl_s = HANDOVER_S if self._has_holders else 0
            self._kvs.put_expiring(FUNCTIONS + copy, body, ttl_s, needs=needs_in(body))

    @contextmanager
    def new_functions(self) -> Iterator[list[str]]:
        """Return a context with all `functions`, or with none if the index is as in the last such block.

        A block that still runs, or that has raised, does not count.
        """
        count = self.changes.count(FUNCTION_INDEX)
        yield [] if count is not None and count == self._functions_count else self.functions()
        self._functions_count = count

    def functions(self) -> list[str]:
        """Return the names in the index, without invalid ones."""
        index = self._kvs.get(FUNCTION_INDEX)
        if index is not None and not isinstance(index, SetLattice):
            log.warning("key=%s has no valid set of functions: %s", FUNCTION_INDEX, _lattice_type(index))
        keys = index.values if isinstance(index, SetLattice) else ()
        longest = len(FUNCTIONS) + self._max_name_bytes
        names = (key.decode(errors="replace") for key in keys if len(key) <= longest)
        return [name.removeprefix(FUNCTIONS) for name in names if name.startswith(FUNCTIONS)]

    def stored_functions(self, names: Collection[str]) -> list[str]:
        return self._with_key(FUNCTIONS, names)

    def without_removed(self, names: Collection[str]) -> list[str]:
        """Return the names without those of removed functions.

        A name without a function is not enough: other schedulers may write a name before its function.
        """
        marked = self._with_key(REMOVED, names)
        removed = {*marked}.difference(self.stored_functions(marked))
        return [name for name in names if name not in removed]

    def _with_key(self, prefix: str, names: Collection[str]) -> list[str]:
        parts = in_slices([prefix + name for name in names], KEYS_AT_ONCE)
        return [key.removeprefix(prefix) for part in parts for key in self._kvs.existing(part)]

    def has_function(self, name: str) -> bool:
        return FUNCTIONS + name != FUNCTION_INDEX and bool(self.stored_functions([name]))

    def missing(self, keys: set[str]) -> set[str]:
        """Return which of these store keys have no value."""
        return keys.difference(self._with_key("", keys))

    # --- DAGs ---

    def dag_records(self, names: Sequence[str]) -> dict[str, DagRecord]:
        records = self._records(DagRecord, DAG_RECORDS, names)
        for record in records.values():
            record.replicas = min(record.replicas, self._max_replicas)
        return records

    def store_record(self, known: KnownDag) -> None:
        record = DagRecord(generation=known.generation, owner=known.owner, replicas=known.replicas)
        self._kvs.put_bytes(DAG_RECORDS + known.dag.name, record.SerializeToString())

    def store_dag(self, known: KnownDag) -> None:
        """Write a DAG and its record. The DAG exists from the last write on."""
        name = known.dag.name
        # After a read, the client writes with a timestamp that is not below the stored one.
        self._kvs.get_many([name, DAG_RECORDS + name])
        former = self.load_dags([name]).get(name)
        self.hold_functions(known.dag)
        self.store_record(known)
        self._kvs.put_bytes(name, known.dag.SerializeToString())
        if former is not None and private_functions_of([former]) != private_functions_of([known.dag]):
            self.hold_functions(former, HANDOVER_S)

    def hold_functions(self, dag: cb.Dag, ttl_s: int = 0) -> None:
        """Keep the unnamed functions of a DAG in the store, for good or for `ttl_s` seconds."""
        keys = [FUNCTIONS + name for name in private_functions_of([dag])]
        if keys and self._has_holders:
            digest = hashlib.sha256(repr((dag.name, keys)).encode()).hexdigest()[:32]
            self._kvs.hold({f"{HOLDS}dags/{digest}": keys}, ttl_s)

    def erase_dag(self, dag: cb.Dag) -> None:
        """Mark a DAG as deleted.

        Cloudburst schedulers list its name for ever, and a new one crashes if the store has no DAG there.
        """
        self._kvs.get_many([dag.name, DAG_RECORDS + dag.name])  # as in `store_dag`
        with suppress(LatticeMismatchError):  # a program has put something else there
            self._kvs.put_bytes(
                dag.name, dag.SerializeToString() + cb.Dag(is_deleted=True).SerializeToString()
            )
        self.hold_functions(dag, HANDOVER_S)
        if self._has_holders and arguments_of(dag.name) in private_functions_of([dag]):
            self._kvs.remove(FUNCTIONS + arguments_of(dag.name))  # it stays while it has a holder

    def load_dags(self, names: Sequence[str]) -> dict[str, cb.Dag]:
        """Return the DAGs that are stored under these names. Log values that are not DAGs."""
        dags = {}
        for name, lattice in self._read_all("", names):
            if lattice is None:
                continue
            try:
                dag = parse(cb.Dag, _bytes_in(lattice))
                if dag.name != name:
                    raise BadMessageError(f"the DAG in it is named {dag.name!r}")
            except RaySchedError as error:
                log.warning("key=%s has no valid DAG: %s", name, error)
            else:
                if not dag.is_deleted:
                    dags[name] = dag
        return dags

    def erased(self, names: Sequence[str]) -> set[str]:
        """Return which of these DAGs were deleted. A DAG that the store has lost is not among them."""
        return {name for some in in_slices(names, KEYS_AT_ONCE) for name in self._kvs.deleted(some)}

    def changed_dags(self, dags: Mapping[str, cb.Dag]) -> list[str]:
        """Return which of these DAGs differ from their versions in the store.

        This reads only what may have changed since the last call.
        """
        counts = {name: self.changes.count(name) for name in dags}
        names = [name for name, count in counts.items() if count is None or count != self._counts.get(name)]
        stored = self.load_dags(names)
        self._counts = counts
        return [name for name in names if stored.get(name) != dags[name]]

    def draining_dags(self) -> list[KnownDag]:
        """Return this group's deleted DAGs that may still have calls."""
        key = DRAINING + self._name
        try:
            stored = self._kvs.get_bytes(key)
            dags = [parse(cb.Dag, value.body) for value in parse(cb.Arguments, stored or b"").values]
        except (BadMessageError, LatticeMismatchError) as error:
            log.error("key=%s has no valid DAGs: %s", key, error)
            return []
        draining = []
        for dag in dags:
            replicas = min(dag.num_replicas, self._max_replicas)
            draining.append(KnownDag(dag, dag.generation, self._name, replicas, bool(replicas)))
            dag.ClearField("generation")
            dag.ClearField("num_replicas")
        return draining

    def set_draining_dags(self, dags: Collection[KnownDag]) -> None:
        stored = cb.Arguments(keywords=["draining"])  # an empty value would count as missing
        for known in dags:  # concatenated messages merge
            replicas = cb.Dag(num_replicas=known.pins)
            stored.values.add(body=known.serialized() + replicas.SerializeToString())
        functions = private_functions_of(known.dag for known in dags)
        functions += [kept_arguments_of(known.id) for known in dags]
        needs = [FUNCTIONS + name for name in functions]
        self._kvs.put_expiring(DRAINING + self._name, stored.SerializeToString(), 0, needs=needs)


def _bytes_in(lattice: Lattice) -> bytes:
    """Return a last-writer-wins value. Raises BadMessageError for other lattices."""
    if not isinstance(lattice, LWW):
        raise BadMessageError(_lattice_type(lattice))
    return lattice.value


def _lattice_type(lattice: Lattice) -> str:
    return f"its lattice is of type {type_name(lattice.type)}"
