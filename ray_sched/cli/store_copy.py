"""Copies the catalog, or single values, from another store into a running group.

Only the members of sets are unpickled, because they may name the entries of a dictionary.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import closing
from typing import NamedTuple

from ray_sched.client.options import OF_FUNCTIONS
from ray_sched.client.session import Session
from ray_sched.client.state import State, is_counter
from ray_sched.config import Config
from ray_sched.core.catalog.registry import EXPIRES_S, FUNCTIONS, is_private, private_functions_of
from ray_sched.core.values.needs import needs_in
from ray_sched.errors import BadMessageError, LatticeMismatchError, RaySchedError
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import LWW, Lattice
from ray_sched.kvs.objects import payload_of
from ray_sched.runtime.needs import Hold
from ray_sched.scheduler.catalog_store import CatalogStore
from ray_sched.scheduler.catalog_versions import DAG, CatalogVersions
from ray_sched.signatures.signature import SIGNATURES
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.internal_pb2 import DagRecord, FunctionRecord


def copy_values(source: KvsClient, target: KvsClient, keys: Collection[str]) -> None:
    """Give keys of the target the values that they have in the source, whatever they held.

    Raises the errors of both stores, or RaySchedError after it has copied the keys that it can.
    """
    origin, destination = State(source, lambda: None), State(target, lambda: None)
    missing, failed = [], []
    for key in dict.fromkeys(keys):
        if (lattice := source.get(key)) is None:
            missing.append(key)
            continue
        try:
            _copy_value(origin, destination, key, lattice)
        except (BadMessageError, LatticeMismatchError) as error:
            failed.append(f"{key!r}: {error}")
    problems = []
    if missing:
        problems.append(f"the source lacks {len(missing)} of the keys, such as {missing[0]!r}")
    if failed:
        problems.append(f"the copy is incomplete for {len(failed)} of the keys, such as {failed[0]}")
    if problems:
        raise RaySchedError("; ".join([*problems, "the others are copied"]))


def _copy_value(source: State, target: State, key: str, lattice: Lattice) -> None:
    held = target.kvs.get(key)
    former_parts, _ = target.parts_of(key, held)
    if held is not None and not _is_replaced(held, lattice):
        target.kvs.remove(key)
        if target.kvs.existing([key]):
            raise LatticeMismatchError("the target holds another value, which Anna cannot delete")
    elif is_counter(held):
        former_parts = {}

    # The target's writers remember their sums, so a counter gets the difference and keeps its own parts.
    parts, error = ({}, None) if is_counter(lattice) else source.parts_of(key, lattice)
    for part in former_parts.keys() - parts.keys():
        target.kvs.remove(part)
    if is_counter(lattice):
        target.add(key, source.total(key) - target.total(key))
        return
    for each, value in {**parts, key: lattice}.items():
        if isinstance(value, LWW):
            target.kvs.put_bytes(each, value.value)
        else:
            target.kvs.put(each, value)
    if error is not None:
        raise BadMessageError(f"it is copied as a set, but would lack entries as a dictionary ({error})")


def _is_replaced(held: Lattice, written: Lattice) -> bool:
    """Return whether a key needs no removal to take a new value."""
    if held.type != written.type or is_counter(held) != is_counter(written):
        return False
    if isinstance(written, LWW) or is_counter(written):
        return True
    return held.merge(written).serialize() == written.serialize()


class Copied(NamedTuple):
    functions: list[str]
    dags: list[str]
    left_out: list[str]
    """The DAGs that call an app's function, or one whose code the source lacks."""


def copy_catalog(source: KvsClient, target: Session) -> Copied:
    """Register the source's public functions and DAGs. Raises RaySchedError."""
    store, versions = CatalogStore(Config(), source), CatalogVersions(source, "")
    with closing(store.changes):
        names = store.stored_functions([name for name in store.functions() if not is_private(name)])
    public = [name for name in sorted(names) if not store.is_deployed(name)]
    versions.read()
    with versions.outdated() as items:
        dags = store.load_dags(sorted(name for kind, name in items if kind == DAG and not is_private(name)))

    records, dag_records = store.function_records(public), store.dag_records([*dags])
    holds: list[Hold | None] = []  # until the DAGs hold their functions
    functions = {
        name
        for name in [*public, *private_functions_of(dags.values())]
        if _copy_function(source, target, name, records.get(name, FunctionRecord()), holds)
    }
    complete = [name for name, dag in dags.items() if functions >= {each.name for each in dag.functions}]
    for name in complete:
        replicas = dag_records.get(name, DagRecord()).replicas
        target.register_dag_message(dags[name], replace=True, num_replicas=replicas)
    left_out = sorted(dags.keys() - complete)
    return Copied([name for name in public if name in functions], complete, left_out)


def _copy_function(
    source: KvsClient, target: Session, name: str, record: FunctionRecord, holds: list[Hold | None]
) -> bool:
    """Register a function, and add its hold to `holds`. Return False if the source lacks its code."""
    stored = source.get(FUNCTIONS + name)
    if stored is None:
        return False
    body, signature = payload_of(stored), source.get_bytes(SIGNATURES + name) or b""
    _copy_needs(source, target.kvs, body, set())
    if options := source.get_bytes(OF_FUNCTIONS + name):
        target.kvs.put_bytes(OF_FUNCTIONS + name, options)
    hold = target.register_message(
        cb.Function(
            name=name,
            body=body,
            expires=is_private(name),
            signature=signature.decode(),
            kind=record.kind,
            batch_size=record.batch_size,
            batch_wait_s=record.batch_wait_s,
            replicas=record.replicas,
        )
    )
    holds.append(hold)
    return True


def _copy_needs(source: KvsClient, target: KvsClient, function: bytes, copied: set[str]) -> None:
    """Copy the values that a function needs. They expire unless it is registered."""
    for key in {*needs_in(function)} - copied:
        copied.add(key)
        if value := source.get_bytes(key):
            needs = needs_in(value) if key.startswith(FUNCTIONS) else []
            target.put_expiring(key, value, EXPIRES_S, needs=needs)
            if needs:
                _copy_needs(source, target, value, copied)
