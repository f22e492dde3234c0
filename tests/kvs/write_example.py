"""Writes the file that `test_formats` keeps of a new format of the store."""

from __future__ import annotations

import sys
from contextlib import closing

from ray_sched.client.state import Counter, SharedDict, SharedSet, State
from ray_sched.config import Config
from ray_sched.core.calls.holders import HOLDS
from ray_sched.core.catalog.members import OWN_STORE
from ray_sched.core.catalog.registry import KnownDag
from ray_sched.kvs import store as store_module
from ray_sched.kvs import value_parts as parts_module
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import MultiCausal, OrderedSetLattice, Priority
from ray_sched.kvs.server import KvsServer
from ray_sched.kvs.store import Store
from ray_sched.scheduler.catalog_store import CatalogStore
from ray_sched.serialization.values import dumps
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.internal_pb2 import FunctionRecord

IP = "127.0.2.150"


def write(kvs: KvsClient, other: KvsClient) -> None:
    catalog = CatalogStore(Config().replace(host=IP), kvs)
    names = ("square", "report")
    for name in names:
        function = cb.Function(name=name, body=f"code of {name}".encode(), signature="(x)")
        catalog.store_function(function, FunctionRecord())
    catalog.store_expiring(cb.Function(name="module.f~0123456789ab", body=b"generated", holder=HOLDS + "a/0"))
    functions = [cb.Dag.FunctionReference(name=name) for name in names]
    catalog.store_dag(KnownDag(cb.Dag(name="pipeline", functions=functions), 0, OWN_STORE, 2))

    state = State(kvs, lambda: NotImplemented)
    Counter(state, "hits").add(70_000)
    Counter(State(other, lambda: NotImplemented), "hits").add(-5)
    SharedSet(state, "tags").add("new", "old")
    SharedSet(state, "tags").add(3)
    cart = SharedDict(state, "cart")
    cart["apples"] = cart["pears"] = 3
    del cart["pears"]

    kvs.put_bytes("greeting", dumps("hello"))
    kvs.put_bytes("large", bytes(range(256)) * 80)
    kvs.put("ordered", OrderedSetLattice(frozenset((b"b", b"a"))))
    kvs.put("causal", MultiCausal({"a": 1}, {"other": {"a": 2}}, frozenset([b"one"])))
    kvs.put("causal", MultiCausal({"b": 1}, {}, frozenset([b"two"])))
    kvs.put("lowest", Priority(1.5, b"v"))


def main(path: str) -> None:
    # So that a small file has a large value.
    store_module.LARGE_BYTES = parts_module.PART_BYTES = 1 << 12  # type: ignore[misc]
    with closing(Store(path)) as store:
        server = KvsServer(IP, store)
        server.start()
        with KvsClient(IP, IP) as kvs, KvsClient(IP, IP) as other:
            write(kvs, other)
        server.stop()


if __name__ == "__main__":
    main(sys.argv[1])
