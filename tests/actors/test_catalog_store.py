"""Functions and DAGs in the key-value store, as a restarted scheduler or another one finds them."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from ray_sched.config import Config
from ray_sched.core.catalog.registry import GENERATED_MARK
from ray_sched.errors import BadMessageError, LatticeMismatchError, RaySchedError, TimedOutError
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import SetLattice, SingleCausal
from ray_sched.kvs.server import KvsServer
from ray_sched.kvs.store import Store
from ray_sched.kvs.value_parts import PART_BYTES
from ray_sched.scheduler.catalog_store import DAG_INDEX, CatalogStore
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import shared_pb2
from tests.dags import dag
from tests.waiting import eventually

IP, OUTAGE_IP = "127.0.8.11", "127.0.8.13"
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
    store.store_function(cb.Function(name="f", body=b"body"))
    assert kvs.get_bytes("funcs/f") == b"body"
    assert kvs.get("funcs/index-allfuncs") == SetLattice(frozenset([b"funcs/f"]))
    assert store.functions() == ["f"]
    store.store_function(cb.Function(name="large", body=bytes(2 * PART_BYTES)))
    kvs.put_bytes("funcs/deleted", b"")
    assert store.stored_functions(["f", "g", "large", "deleted"]) == ["f", "large"]


def test_causal_functions_begin_with_version_one_and_replace_each_other(kvs: KvsClient) -> None:
    store = CatalogStore(CONFIG.replace(**{"kvs.consistency": "causal"}), kvs)
    for version, body in enumerate([b"old", b"new"], 1):
        store.store_function(cb.Function(name="f", body=body))
        assert kvs.get("funcs/f") == SingleCausal({"base": version}, frozenset([body]))


@pytest.mark.parametrize("name", ["", "index-allfuncs"])
def test_a_bad_name_for_a_function_is_refused(store: CatalogStore, name: str) -> None:
    with pytest.raises(BadMessageError):
        store.store_function(cb.Function(name=name))


def test_a_restart_reads_the_dags_that_were_created_and_not_deleted(
    kvs: KvsClient, store: CatalogStore
) -> None:
    for name in ("a", "b", "with space"):
        store.store_dag(dag(name))
        store.add_to_index(name, 2)
    store.remove_from_index("b")
    store.erase_dag("b")
    restarted = CatalogStore(CONFIG, kvs)
    assert restarted.read_dag_index() == {"a": 2, "with space": 2}
    assert restarted.load_dags(["a", "b"]) == {"a": dag("a")}
    restarted.add_to_index("c", 1)
    assert CatalogStore(CONFIG, kvs).read_dag_index() == {"a": 2, "with space": 2, "c": 1}
    assert CatalogStore(CONFIG.replace(host="127.0.8.12"), kvs).read_dag_index() == {}, "another group"


def test_a_restarted_scheduler_replaces_what_was_written_before(store: CatalogStore) -> None:
    for number in range(60):
        store.add_to_index(f"dag{number}", 1)
        store.store_dag(dag("stored"))
    with KvsClient(IP, IP) as client:
        restarted = CatalogStore(CONFIG, client)
        restarted.read_dag_index()
        restarted.remove_from_index("dag0")
        restarted.store_dag(dag("stored", "g"))
    assert "dag0" not in store.read_dag_index()
    assert store.load_dags(["stored"]) == {"stored": dag("stored", "g")}


def test_dags_that_are_created_at_the_same_time_are_all_in_the_index(
    kvs: KvsClient, store: CatalogStore
) -> None:
    names = [f"dag{number}" for number in range(40)]
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(lambda name: store.add_to_index(name, 1), names))
    assert CatalogStore(CONFIG, kvs).read_dag_index() == dict.fromkeys(names, 1)


def test_values_that_are_no_dag_of_their_name_are_skipped(kvs: KvsClient, store: CatalogStore) -> None:
    kvs.put_bytes("bytes", b"\xff\xff")
    kvs.put_bytes("other", dag("another").SerializeToString())
    kvs.put("set", SetLattice(frozenset([b"x"])))
    assert store.load_dags(["bytes", "other", "set", "missing"]) == {}


def test_only_what_has_changed_is_read_again(
    kvs: KvsClient, store: CatalogStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whether a DAG was erased, and which functions there are."""
    for name in "ab":
        store.store_dag(dag(name))
    store.store_function(cb.Function(name="f"))
    assert (store.erased_dags(["a", "b"]), store.functions()) == ([], ["f"])
    with monkeypatch.context() as patch:
        patch.setattr(kvs, "get", lambda key: pytest.fail(f"{key} was read"))
        patch.setattr(kvs, "get_many", lambda keys: dict.fromkeys(keys) and pytest.fail(f"{keys} were read"))
        assert (store.erased_dags(["a", "b"]), store.functions()) == ([], [])
    CatalogStore(CONFIG, kvs).erase_dag("b")
    CatalogStore(CONFIG, kvs).store_function(cb.Function(name="g"))
    assert store.erased_dags(["a", "b"]) == ["b"]
    assert sorted(store.functions()) == ["f", "g"]


def test_an_index_of_an_earlier_version_is_taken_over(kvs: KvsClient, store: CatalogStore) -> None:
    key = DAG_INDEX + CONFIG.group_name
    kvs.put_bytes(key, shared_pb2.StringSet(keys=["2 a", "1 b"]).SerializeToString())
    assert store.read_dag_index() == {"a": 2, "b": 1}
    store.remove_from_index("a")
    assert (CatalogStore(CONFIG, kvs).read_dag_index(), kvs.get(key)) == ({"b": 1}, None)


def test_a_damaged_index_is_replaced(kvs: KvsClient, store: CatalogStore) -> None:
    key = DAG_INDEX + CONFIG.group_name
    kvs.put_bytes(key, b"\xff\xff")
    assert store.read_dag_index() == {}
    store.add_to_index("a", 1)
    assert CatalogStore(CONFIG, kvs).read_dag_index() == {"a": 1}


def test_a_key_that_holds_another_lattice_is_neither_overwritten_nor_erased(
    kvs: KvsClient, store: CatalogStore
) -> None:
    taken = SetLattice(frozenset([b"member"]))
    kvs.put("taken", taken)
    with pytest.raises(LatticeMismatchError):
        store.store_dag(dag("taken"))
    with pytest.raises(LatticeMismatchError):
        store.erase_dag("taken")
    store.retry_erasing()
    assert kvs.get("taken") == taken


def test_changes_that_the_store_does_not_answer_are_repeated_or_undone() -> None:
    """Only a DAG that was written here is erased, and not if it was created again."""
    content = Store()
    server = KvsServer(OUTAGE_IP, content)
    server.start()
    with KvsClient(OUTAGE_IP, IP, timeout_s=3.0, retries=0) as client:
        store = CatalogStore(CONFIG, client)

        def answers() -> bool:
            try:
                return client.get("any") is None
            except TimedOutError:
                return False

        eventually(answers)
        for name in ("theirs", "deleted", "created again"):
            CatalogStore(CONFIG, client).store_dag(dag(name, "f"))
        server.stop()
        with ThreadPoolExecutor() as threads:
            changes = [threads.submit(store.store_dag, dag("theirs", "ours"))]
            changes += [threads.submit(store.erase_dag, name) for name in ("deleted", "created again")]
            assert all(isinstance(change.exception(), TimedOutError) for change in changes)
        server = KvsServer(OUTAGE_IP, content)
        server.start()
        eventually(answers)
        assert list(store.load_dags(["theirs", "deleted", "created again"])) == ["theirs"]
        store.store_dag(dag("created again", "f"))
        store.retry_erasing()
        assert store.load_dags(["theirs", "deleted", "created again"]) == {
            name: dag(name, "f") for name in ("theirs", "created again")
        }
        assert client.deleted(["deleted", "theirs", "never there"]) == ["deleted"]
    server.stop()
