"""Keep functions and DAGs in the key-value store.

The original Cloudburst uses the same store keys for functions (`funcs/NAME`), for their index
(`funcs/index-allfuncs`), and for DAGs (the DAG's name). It forgets its DAGs when it restarts. To read them
back, this scheduler has an index of its own DAGs. It is spread over the store keys
`ray_sched/dags/GROUP/NUMBER`, so that a change writes few entries. Each key has a `StringSet` with "REPLICAS
NAME" for each DAG. Deleted DAGs that still have calls are at `ray_sched/draining/GROUP`.
"""

from __future__ import annotations

import contextlib
import logging
import re
import threading
import time
import zlib
from collections.abc import Collection, Iterable, Iterator, Sequence
from concurrent.futures import Future
from typing import Final

from ray_sched.client.options import OF_FUNCTIONS
from ray_sched.client.uploads.forwarder import Forwarder
from ray_sched.code.signatures import SIGNATURES, traits_in
from ray_sched.config import Config
from ray_sched.core.catalog.function_settings import (
    NO_SETTINGS,
    SETTINGS,
    FunctionSettings,
    Traits,
    from_stored,
    to_stored,
)
from ray_sched.core.catalog.registry import EXPIRES_S, FUNCTIONS, GENERATED_MARK, KINDS, KnownDag, kinds_in
from ray_sched.core.catalog.releases import DEPLOYED, REMOVED
from ray_sched.errors import BadMessageError, KvsError, LatticeMismatchError, RaySchedError
from ray_sched.kvs.change_counters import ChangeCounters, Count
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import LWW, Lattice, SetLattice, SingleCausal, type_name
from ray_sched.kvs.objects import payload_of
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import shared_pb2
from ray_sched.wire.apps_pb2 import DeployedFunction
from ray_sched.wire.codec import parse

log = logging.getLogger(__name__)

FUNCTION_INDEX: Final = "funcs/index-allfuncs"
DAG_INDEX: Final = "ray_sched/dags/"
DRAINING: Final = "ray_sched/draining/"
GENERATIONS: Final = "ray_sched/generations/"
INDEX_KEYS: Final = 256
MAX_UNERASED: Final = 100_000
SIGNATURES_AT_ONCE: Final = 500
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
        self._index_key = DAG_INDEX + config.group_name
        self._draining_key = DRAINING + config.group_name
        self._index_lock = threading.Lock()
        self._index: list[dict[str, int]] = [{} for _ in range(INDEX_KEYS)]
        self._changes = ChangeCounters(config.kvs_host)
        self._counts: dict[str, Count | None] = {}
        """How often each DAG had changed when it was looked at last."""
        self._functions_count: Count | None = None
        """How often the index of functions had changed when it was read last."""
        self._erase_lock = threading.Lock()
        self._unerased: dict[str, None] = {}
        """Deleted DAGs that the store may still have."""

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
        """Raise BadMessageError if no function can be stored under this name."""
        if not name:
            raise BadMessageError("a function needs a name")
        if FUNCTIONS + name == FUNCTION_INDEX:
            raise BadMessageError(f"{name!r} is the name of the index: choose another name")

    def store_function(self, function: cb.Function, had_signature: bool = False) -> None:
        """Write a function's body and signature, and add it to the index.

        Raises BadMessageError for a bad name.
        """
        self.check_function_name(function.name)
        key = FUNCTIONS + function.name
        written: dict[str, Lattice] = {FUNCTION_INDEX: SetLattice(frozenset([key.encode()]))}
        if self._is_causal:
            written[key] = SingleCausal({"base": self._next_version(key)}, frozenset([function.body]))
        else:
            written[key] = self._kvs.last_write(key, function.body)
        if function.signature or had_signature:
            signature_key = SIGNATURES + function.name
            written[signature_key] = self._kvs.last_write(signature_key, function.signature.encode())
        self._kvs.put_many(written, replaces=True)

    def store_deployed(self, function: DeployedFunction) -> None:
        """Write what clients read of a deployed function. Its code is in its release."""
        name = function.name
        body = Forwarder(self._address, name).body()
        self.store_function(cb.Function(name=name, body=body, signature=function.signature), True)
        # The mark is written last, because a client that finds it reads the body.
        values = {DEPLOYED + name: b"1", OF_FUNCTIONS + name: function.options}
        self._kvs.put_many({key: self._kvs.last_write(key, value) for key, value in values.items()})

    def is_deployed(self, function: str) -> bool:
        return bool(self._kvs.get_bytes(DEPLOYED + function))

    def erase_function(self, name: str) -> None:
        """Remove a function. Its name stays in the index, which can only grow."""
        if name in self.kinds():
            self.set_kind(name, "")
        if name in self.settings():
            self.set_settings(name, NO_SETTINGS)
        self._kvs.put_bytes(REMOVED + name, repr(time.time() if self.is_deployed(name) else 0).encode())
        for prefix in (FUNCTIONS, SIGNATURES, OF_FUNCTIONS, DEPLOYED):
            self._kvs.remove(prefix + name)

    def traits(self, functions: Sequence[str]) -> dict[str, Traits]:
        """Return the traits of public functions."""
        traits = {}
        for start in range(0, len(functions), SIGNATURES_AT_ONCE):
            keys = [SIGNATURES + name for name in functions[start : start + SIGNATURES_AT_ONCE]]
            for key, stored in self._kvs.get_many(keys).items():
                signature = stored.value if isinstance(stored, LWW) else b""
                traits[key.removeprefix(SIGNATURES)] = traits_in(signature)
        return traits

    def kinds(self) -> dict[str, str]:
        """Return the kinds of executors with which functions were registered."""
        try:
            return kinds_in(self._kvs.get_bytes(KINDS))
        except (BadMessageError, LatticeMismatchError) as error:
            log.error("key=%s holds no kinds of functions: register them again (%s)", KINDS, error)
            return {}

    def set_kind(self, function: str, kind: str) -> None:
        with self._index_lock:
            entries = [f"{each} {name}" for name, each in (self.kinds() | {function: kind}).items() if each]
            self._kvs.put_bytes(KINDS, shared_pb2.StringSet(keys=entries).SerializeToString())

    def settings(self) -> dict[str, FunctionSettings]:
        """Return the settings of the functions with batches or `setup`."""
        try:
            return from_stored(self._kvs.get_bytes(SETTINGS))
        except (BadMessageError, LatticeMismatchError) as error:
            log.error("key=%s holds no settings of functions: register them again (%s)", SETTINGS, error)
            return {}

    def set_settings(self, function: str, settings: FunctionSettings) -> None:
        with self._index_lock:
            entries = (self.settings() | {function: settings}).items()
            self._kvs.put_bytes(
                SETTINGS, to_stored({name: each for name, each in entries if each != NO_SETTINGS})
            )

    def _next_version(self, key: str) -> int:
        """Return the next version of a causal value. A higher version replaces the stored one.

        The first version is 1, as in original programs.
        """
        stored = self._kvs.get(key)
        version = stored.vector_clock.get("base", 0) + 1 if isinstance(stored, SingleCausal) else 1
        if version > MAX_VERSION:
            raise KvsError(f"{key!r} is stored with the highest possible version: use another name")
        return version

    def store_program(self, name: str, body: bytes) -> None:
        """Write a program's source files, which are not in the index."""
        self._kvs.put_bytes(FUNCTIONS + name, body)

    def store_expiring(self, name: str, body: bytes) -> None:
        """Write a function that expires after `EXPIRES_S`, and is not in the index."""
        self._kvs.put_expiring(FUNCTIONS + name, body, EXPIRES_S)

    def copy_function(self, name: str, copy: str) -> None:
        """Store a function under another name, which expires."""
        if (stored := self._kvs.get(FUNCTIONS + name)) is not None:
            self.store_expiring(copy, payload_of(stored))

    def renew(self, functions: Collection[str]) -> None:
        for key, stored in self._kvs.get_many([FUNCTIONS + name for name in functions]).items():
            if isinstance(stored, LWW):
                self._kvs.put_expiring(key, stored.value, EXPIRES_S)

    def functions(self) -> list[str]:
        """Return the names that were added to the index since the last call, without invalid ones.

        The first call returns all names; later ones may, too.
        """
        count = self._changes.count(FUNCTION_INDEX)
        if count is not None and count == self._functions_count:
            return []
        index = self._kvs.get(FUNCTION_INDEX)
        self._functions_count = count
        if index is not None and not isinstance(index, SetLattice):
            log.warning("key=%s holds no set of functions: %s", FUNCTION_INDEX, _lattice_type(index))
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
        keys = [prefix + name for name in names]
        parts = (
            keys[start : start + SIGNATURES_AT_ONCE] for start in range(0, len(keys), SIGNATURES_AT_ONCE)
        )
        return [key.removeprefix(prefix) for part in parts for key in self._kvs.existing(part)]

    def has_function(self, name: str) -> bool:
        return FUNCTIONS + name != FUNCTION_INDEX and bool(self.stored_functions([name]))

    def missing(self, keys: set[str]) -> set[str]:
        """Return which of these store keys have no value."""
        return keys.difference(self._with_key("", keys))

    # --- DAGs ---

    def store_dag(self, dag: cb.Dag) -> None:
        with self._erase_lock:
            self._unerased.pop(dag.name, None)
        # After a read, the client writes with a timestamp that is not below the stored one.
        stored = self._kvs.get(dag.name)
        try:
            self._kvs.put_bytes(dag.name, dag.SerializeToString())
        except BaseException:  # the store may have written it nevertheless
            if not isinstance(stored, LWW):  # else the former DAG goes on to exist
                self.erase_soon(dag.name)
            raise

    def load_dags(self, names: Iterable[str]) -> dict[str, cb.Dag]:
        """Return the DAGs that are stored under these names. Log values that are not DAGs."""
        dags = {}
        for name, lattice in self._kvs.get_many([n for n in names if n not in self._unerased]).items():
            if lattice is None:
                continue
            try:
                if not isinstance(lattice, LWW):
                    raise BadMessageError(_lattice_type(lattice))
                dag = parse(cb.Dag, lattice.value)
                if dag.name != name:
                    raise BadMessageError(f"the DAG in it is named {dag.name!r}")
            except RaySchedError as error:
                log.warning("key=%s holds no DAG: %s", name, error)
                continue
            dags[name] = dag
        return dags

    def erase_dag(self, name: str) -> None:
        """Erase a DAG by writing an empty value, because Anna's protocol cannot delete.

        Peers take it as deleted.

        If the store fails, `retry_erasing` tries again. `load_dags` skips the DAG until then.
        """
        self._add_unerased(name)
        try:
            self._kvs.put_bytes(name, b"")
        except LatticeMismatchError:  # the store key does not hold a DAG
            self._unerased.pop(name, None)
            raise
        self._unerased.pop(name, None)

    def erase_soon(self, name: str) -> None:
        self._add_unerased(name)

        def on_written(written: Future[None]) -> None:
            if written.exception() is None or isinstance(written.exception(), LatticeMismatchError):
                self._unerased.pop(name, None)

        with contextlib.suppress(KvsError):
            self._kvs.put_bytes_future(name, b"").add_done_callback(on_written)

    def retry_erasing(self) -> None:
        with self._erase_lock:  # so that a DAG that is created again is not erased
            for name in list(self._unerased):
                with contextlib.suppress(LatticeMismatchError):
                    self.erase_dag(name)

    def _add_unerased(self, name: str) -> None:
        if len(self._unerased) < MAX_UNERASED:
            self._unerased[name] = None

    def erased_dags(self, names: Collection[str]) -> list[str]:
        """Return which of these DAGs were erased, by this scheduler or another one.

        This reads only what may have changed since the last call.
        """
        counts = {name: self._changes.count(name) for name in names}
        changed = [name for name, count in counts.items() if count is None or count != self._counts.get(name)]
        deleted = self._kvs.deleted(changed)
        self._counts = counts
        return deleted

    def generations(self, names: Iterable[str]) -> dict[str, int]:
        """Return the generation of each DAG, or of the next one of its name: see `core/catalog/plans.py`."""
        generations = {}
        for key, stored in self._kvs.get_many([GENERATIONS + name for name in names]).items():
            is_number = isinstance(stored, LWW) and re.fullmatch(b"[0-9]{1,9}", stored.value)
            generations[key.removeprefix(GENERATIONS)] = (
                int(payload_of(stored)) if stored and is_number else 0
            )
        return generations

    def set_generation(self, name: str, generation: int) -> None:
        self._kvs.put_bytes(GENERATIONS + name, b"%d" % generation)

    def draining_dags(self) -> list[KnownDag]:
        """Return the deleted DAGs that may still have calls."""
        try:
            stored = self._kvs.get_bytes(self._draining_key)
            dags = [parse(cb.Dag, value.body) for value in parse(cb.Arguments, stored or b"").values]
        except (BadMessageError, LatticeMismatchError) as error:
            log.error("key=%s holds no DAGs: %s", self._draining_key, error)
            return []
        draining = []
        for dag in dags:
            draining.append(KnownDag(dag, dag.generation, min(dag.num_replicas, self._max_replicas) or None))
            dag.ClearField("generation")
            dag.ClearField("num_replicas")
        return draining

    def set_draining_dags(self, dags: Iterable[KnownDag]) -> None:
        stored = cb.Arguments()
        for known in dags:  # concatenated messages merge
            stored.values.add(body=known.serialized() + cb.Dag(num_replicas=known.pins).SerializeToString())
        self._kvs.put_bytes(self._draining_key, stored.SerializeToString())

    # --- the index of this scheduler's DAGs ---

    def read_dag_index(self) -> dict[str, int]:
        """Return the replicas of each DAG in the index. Call this once, before changing the index."""
        whole = self._index_key
        found = self._kvs.get_many([whole, *map(self._key_of, range(INDEX_KEYS))])
        replicas: dict[str, int] = {}
        for key, lattice in found.items():
            replicas.update(self._entries(key, lattice))
        with self._index_lock:
            for name, number in replicas.items():
                self._index[place_of(name)][name] = number
            if found[whole] is not None:  # an earlier version wrote all entries to one store key
                for place, entries in enumerate(self._index):
                    if entries:
                        self._write_index(place, entries)
                self._kvs.remove(whole)
        return replicas

    def _key_of(self, place: int) -> str:
        return f"{self._index_key}/{place}"

    def _entries(self, key: str, lattice: Lattice | None) -> Iterator[tuple[str, int]]:
        if lattice is None:
            return
        try:
            if not isinstance(lattice, LWW):
                raise BadMessageError(_lattice_type(lattice))
            entries = parse(shared_pb2.StringSet, lattice.value).keys
        except BadMessageError as error:
            log.error("key=%s is no index of DAGs: create them again (%s)", key, error)
            return
        for entry in entries:
            number, _, name = entry.partition(" ")
            is_name = 0 < len(name) <= self._max_name_bytes
            if re.fullmatch("[0-9]{1,9}", number) and int(number) <= self._max_replicas and is_name:
                yield name, int(number)
            else:
                log.warning("key=%s has an entry that names no DAG, or too many replicas", key)

    def add_to_index(self, name: str, replicas: int) -> None:
        with self._index_lock:
            place = place_of(name)
            self._write_index(place, {**self._index[place], name: replicas})

    def remove_from_index(self, name: str) -> None:
        with self._index_lock:
            place = place_of(name)
            index = self._index[place]
            self._write_index(place, {dag: index[dag] for dag in index if dag != name})

    def _write_index(self, place: int, index: dict[str, int]) -> None:
        entries = [f"{replicas} {name}" for name, replicas in sorted(index.items())]
        self._kvs.put_bytes(self._key_of(place), shared_pb2.StringSet(keys=entries).SerializeToString())
        self._index[place] = index


def place_of(name: str) -> int:
    """Return the number of the index's store key that has a DAG."""
    return zlib.crc32(name.encode()) % INDEX_KEYS


def _lattice_type(lattice: Lattice) -> str:
    return f"its lattice is of type {type_name(lattice.type)}"
