"""Functions and DAGs in the key-value store, as a restarted scheduler or another one finds them."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from ray_sched.config import Config
from ray_sched.core.catalog.registry import GENERATED_MARK, KnownDag
from ray_sched.errors import BadMessageError, LatticeMismatchError, RaySchedError, TimedOutError
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import SetLattice, SingleCausal
from ray_sched.kvs.server import KvsServer
from ray_sched.kvs.store import Store
from ray_sched.kvs.value_parts import PART_BYTES
from ray_sched.scheduler.catalog_store import CatalogStore
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.internal_pb2 import DagRecord, FunctionRecord
from tests.addresses import module_address
from tests.dags import dag

IP = module_address(__name__)
RECORD = FunctionRecord()
CONFIG = Config(host=IP)


@pytest.fixture
def kvs() -> Iterator[KvsClient]:
    server = KvsServer(IP, Store())
    server.start()
    with KvsClient(IP, IP) as client:
        yield client
    server.stop()


@pytest.fixture
def store(kvs: KvsClient) -> CatalogStore:
    return CatalogStore(CONFIG, kvs)


def test_only_the_keys_of_uploaded_functions_are_taken(kvs: KvsClient, store: CatalogStore) -> None:
    key = f"funcs/f{GENERATED_MARK}0"
    kvs.put_bytes(key, b"body")
    assert store.take_upload(key) == b"body"
    kvs.put_bytes("funcs/f", b"body")
    for other in (key, "funcs/f", "a value"):
        with pytest.raises(RaySchedError, match="function"):
            store.take_upload(other)
    assert kvs.get_bytes("funcs/f") == b"body"


def test_functions_are_stored_under_the_legacy_keys(kvs: KvsClient, store: CatalogStore) -> None:
    store.store_function(cb.Function(name="f", body=b"body"), RECORD)
    assert kvs.get_bytes("funcs/f") == b"body"
    assert kvs.get("funcs/index-allfuncs") == SetLattice(frozenset([b"funcs/f"]))
    assert store.functions() == ["f"]
    store.store_function(cb.Function(name="large", body=bytes(2 * PART_BYTES)), RECORD)
    kvs.put_bytes("funcs/deleted", b"")
    assert store.stored_functions(["f", "g", "large", "deleted"]) == ["f", "large"]


def test_causal_functions_begin_with_version_one_and_replace_each_other(kvs: KvsClient) -> None:
    store = CatalogStore(CONFIG.replace(**{"kvs.consistency": "causal"}), kvs)
    for version, body in enumerate([b"old", b"new"], 1):
        store.store_function(cb.Function(name="f", body=body), RECORD)
        assert kvs.get("funcs/f") == SingleCausal({"base": version}, frozenset([body]))


@pytest.mark.parametrize("name", ["", "index-allfuncs"])
def test_a_bad_name_for_a_function_is_refused(store: CatalogStore, name: str) -> None:
    with pytest.raises(BadMessageError):
        store.store_function(cb.Function(name=name), RECORD)


def test_a_restarted_scheduler_replaces_what_was_written_before(store: CatalogStore) -> None:
    for number in range(60):
        store.store_dag(KnownDag(dag("stored"), number, "a", 1))
    with KvsClient(IP, IP) as client:
        CatalogStore(CONFIG, client).store_dag(KnownDag(dag("stored", "g"), 60, "b", 2))
    assert store.load_dags(["stored"]) == {"stored": dag("stored", "g")}
    assert store.dag_records(["stored", "other"]) == {
        "stored": DagRecord(generation=60, owner="b", replicas=2)
    }


def test_values_that_are_no_dag_of_their_name_are_skipped(kvs: KvsClient, store: CatalogStore) -> None:
    kvs.put_bytes("bytes", b"\xff\xff")
    kvs.put_bytes("other", dag("another").SerializeToString())
    kvs.put("set", SetLattice(frozenset([b"x"])))
    assert store.load_dags(["bytes", "other", "set", "missing"]) == {}


def new_functions(store: CatalogStore) -> list[str]:
    with store.new_functions() as names:
        return sorted(names)


def test_only_what_has_changed_is_read_again(
    kvs: KvsClient, store: CatalogStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whether a DAG was changed, and which functions there are."""
    dags = {name: dag(name) for name in "abc"}
    for each in dags.values():
        store.store_dag(KnownDag(each))
    store.store_function(cb.Function(name="f"), RECORD)
    assert (store.changed_dags(dags), new_functions(store)) == ([], ["f"])
    with monkeypatch.context() as patch:
        patch.setattr(kvs, "get", lambda key: pytest.fail(f"{key} was read"))
        patch.setattr(kvs, "get_many", lambda keys: pytest.fail(f"{keys} were read"))
        assert (store.changed_dags(dags), new_functions(store)) == ([], [])
    CatalogStore(CONFIG, kvs).erase_dag(cb.Dag(name="b"))
    CatalogStore(CONFIG, kvs).store_dag(KnownDag(dag("c", "g")))
    CatalogStore(CONFIG, kvs).store_function(cb.Function(name="g"), RECORD)
    assert store.changed_dags(dags) == ["b", "c"]
    assert store.erased(["a", "b", "never there"]) == {"b"}
    assert new_functions(store) == ["f", "g"]


def test_functions_stay_new_until_a_reader_has_added_them(store: CatalogStore) -> None:
    store.store_function(cb.Function(name="f"), RECORD)
    with pytest.raises(TimedOutError), store.new_functions():
        raise TimedOutError("the next read has failed")
    with store.new_functions() as names:
        assert names == new_functions(store) == ["f"]  # as for a concurrent request
    assert new_functions(store) == []


def test_a_key_that_holds_another_lattice_is_neither_overwritten_nor_erased(
    kvs: KvsClient, store: CatalogStore
) -> None:
    taken = SetLattice(frozenset([b"member"]))
    kvs.put("taken", taken)
    with pytest.raises(LatticeMismatchError):
        store.store_dag(KnownDag(dag("taken")))
    store.erase_dag(cb.Dag(name="taken"))
    assert kvs.get("taken") == taken
