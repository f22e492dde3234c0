"""Values that travel in parts, and what others notice of it."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from ray_sched.errors import KvsError, LatticeMismatchError
from ray_sched.kvs import transfers
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import LWW, Lattice, MultiCausal, SetLattice
from ray_sched.kvs.server import KvsServer
from ray_sched.kvs.store import Store
from ray_sched.kvs.value_parts import PART_BYTES
from ray_sched.wire import anna_pb2 as anna
from tests.waiting import WAIT_S, eventually
from tests.wire.fakes import AnnaClient, FakeAnna, Pusher

from .conftest import serve

LARGE = os.urandom(5 * PART_BYTES + 7)


@pytest.fixture
def cloudburst(ip: str, pusher: Pusher) -> Iterator[AnnaClient]:
    with closing(AnnaClient(ip, ip, pusher)) as client:
        yield client


def file_rows(path: Path) -> int:
    """The number of parts in a closed store's file."""
    with closing(Store(str(path))) as store:
        while store.sweep():
            pass
        assert store._file is not None
        (rows,) = store._file._connection.execute("SELECT count(*) FROM large").fetchone()
        return int(rows)


@pytest.mark.parametrize(
    "lattice",
    [
        LWW(7, LARGE),
        SetLattice(frozenset([LARGE, b"small"])),
        MultiCausal({"a": 1}, {"k": {"b": 2}}, frozenset([LARGE])),
    ],
    ids=["LWW", "set", "causal"],
)
def test_every_kind_of_value_may_be_large_also_after_a_restart(
    ip: str, stack: ExitStack, tmp_path: Path, lattice: Lattice
) -> None:
    path = tmp_path / "store.db"
    client = stack.enter_context(KvsClient(ip, ip, timeout_s=WAIT_S))
    for _ in range(2):
        with closing(Store(str(path))) as store:
            server = serve(ip, stack, store)
            client.put("k", lattice)
            assert client.get_many(["k", "missing"]) == {"k": lattice, "missing": None}
            server.stop()
    assert file_rows(path) == (6 if isinstance(lattice, LWW) else 0)


def test_replaced_and_removed_values_leave_nothing_in_the_file(
    ip: str, stack: ExitStack, tmp_path: Path
) -> None:
    path = tmp_path / "store.db"
    with closing(Store(str(path))) as store:
        server = serve(ip, stack, store)
        with KvsClient(ip, ip, timeout_s=WAIT_S) as client:
            for key in ("replaced", "removed", "kept"):
                client.put_bytes(key, LARGE)
            client.put("kept", LWW(1, LARGE))  # an outdated value
            client.put_bytes("replaced", b"small")
            client.remove("removed")
            with pytest.raises(LatticeMismatchError):
                client.put("kept", SetLattice(frozenset([LARGE])))
        server.stop()
    assert file_rows(path) == 6


def test_cloudburst_clients_read_and_write_whole_values(client: KvsClient, cloudburst: AnnaClient) -> None:
    client.put_bytes("ours", LARGE)
    assert cloudburst.wait_for_lww("ours") == LARGE
    cloudburst.put("theirs", anna.LWW, anna.LWWValue(timestamp=1, value=LARGE))
    assert client.get_bytes("theirs") == LARGE


def test_a_cloudburst_store_gets_whole_values(ip: str, pusher: Pusher) -> None:
    with closing(FakeAnna(ip, pusher)) as store, KvsClient(ip, ip, timeout_s=WAIT_S) as client:
        client.put_bytes("k", LARGE)
        assert anna.LWWValue.FromString(store.stored["k"][1]).value == LARGE
        assert client.get_bytes("k") == LARGE


@pytest.mark.slow
def test_small_requests_are_answered_between_the_parts(server: KvsServer, client: KvsClient) -> None:
    """The large value is not finished before a client has done many small requests one after another."""
    with KvsClient(server.ip, server.ip, timeout_s=WAIT_S) as other:
        other.put_bytes("small", b"")
        upload = client.put_bytes_future("large", bytes(400 * PART_BYTES))
        requests = 0
        while not upload.done():
            other.put_bytes("small", b"%d" % requests)
            requests += 1
        upload.result()
        download = client.get_future("large")
        while not download.done():
            assert other.get_bytes("small") is not None
            requests += 1
        assert requests > 20
        assert client.get_bytes("large") == bytes(400 * PART_BYTES)


@pytest.mark.slow
def test_a_transfer_goes_on_after_a_restart_of_the_store(ip: str, stack: ExitStack) -> None:
    store = Store()
    server = serve(ip, stack, store)
    client = stack.enter_context(KvsClient(ip, ip, timeout_s=0.5, retries=60))
    client.put_bytes("k", b"before")
    upload = client.put_bytes_future("k", bytes(400 * PART_BYTES))
    eventually(lambda: server.stats()["puts"] > 10, "some parts have arrived")
    server.stop()
    server = serve(ip, stack, store)
    upload.result(WAIT_S)
    download = client.get_future("k")
    eventually(lambda: server.stats()["gets"] > 10, "some parts were read")
    server.stop()
    serve(ip, stack, store)
    value = download.result(WAIT_S)
    assert isinstance(value, LWW) and value.value == bytes(400 * PART_BYTES)


def test_the_limit_holds_for_values_in_parts(ip: str, stack: ExitStack) -> None:
    store = Store(max_bytes=8 * PART_BYTES)
    serve(ip, stack, store)
    client = stack.enter_context(KvsClient(ip, ip, timeout_s=WAIT_S))
    client.put_bytes("k", LARGE)
    client.put_bytes("k", LARGE[1:])  # instead of the other one
    with pytest.raises(KvsError, match="the key-value store is full"):
        client.put_bytes("l", LARGE)
    client.remove("k")
    client.put_bytes("l", LARGE)


def test_a_refused_value_leaves_no_parts(ip: str, stack: ExitStack) -> None:
    serve(ip, stack, Store(max_bytes=8 * PART_BYTES))
    client = stack.enter_context(KvsClient(ip, ip, timeout_s=WAIT_S))
    for _ in range(10):
        with pytest.raises(KvsError, match="the key-value store is full"):
            client.put_bytes("k", bytes(20 * PART_BYTES))
    client.put_bytes("k", bytes(7 * PART_BYTES))


def test_an_upload_that_does_not_go_on_is_discarded(
    server: KvsServer, cloudburst: AnnaClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    part = anna.KeyTuple(key="k", transfer="t", payload=b"x")
    ending = anna.KeyTuple(key="k", transfer="t", parts=1, lattice_type=anna.LWW)
    assert cloudburst.request(anna.PUT, part).tuples[0].error == anna.NO_ERROR
    monkeypatch.setattr(transfers, "IDLE_S", 0.0)
    eventually(lambda: not server._uploads._uploads, "the server has discarded the upload")
    assert cloudburst.request(anna.PUT, ending).tuples[0].error == anna.NO_TRANSFER
    monkeypatch.undo()
    for _ in range(2):  # the client repeats the last request if the answer is lost
        assert cloudburst.request(anna.PUT, part).tuples[0].error == anna.NO_ERROR
        assert cloudburst.request(anna.PUT, ending).tuples[0].error == anna.NO_ERROR
    assert cloudburst.wait_for_lww("k") == b"x"
