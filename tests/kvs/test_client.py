"""The client over real sockets. `test_exchange` tests what it sends and how it understands answers."""

from __future__ import annotations

import math
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from ray_sched.blobs.shared_files import LARGE_BYTES
from ray_sched.core.calls.destination import ONCE
from ray_sched.core.jobs.rows import Commit, Row
from ray_sched.errors import BadMessageError, ConfigError, KvsError, LatticeMismatchError, TimedOutError
from ray_sched.ingress.job_file import JobFile
from ray_sched.kvs import client as client_module
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.exchange import LeftOut
from ray_sched.kvs.lattices import (
    LWW,
    Lattice,
    MultiCausal,
    OrderedSetLattice,
    Priority,
    SetLattice,
    SingleCausal,
)
from ray_sched.kvs.server import KvsServer
from ray_sched.kvs.store import Store
from ray_sched.wire.sizes import MAX_STORE_KEY_BYTES
from tests.waiting import WAIT_S
from tests.wire.fakes import Mailbox

from .conftest import serve

LATTICES: dict[str, Lattice] = {
    "lww": LWW(1, b"v"),
    "set": SetLattice(frozenset({b"a", b"b"})),
    "ordered": OrderedSetLattice((b"a", b"b")),
    "single": SingleCausal({"base": 1}, frozenset({b"x"})),
    "multi": MultiCausal({"base": 1}, {"d": {"base": 2}}, frozenset({b"x"})),
    "priority": Priority(1.5, b"v"),
}


def test_lattices_of_all_types_are_written_and_read(client: KvsClient, server: KvsServer) -> None:
    client.put_many(LATTICES)
    requests = server.stats()["requests"]
    assert client.get_many([*LATTICES, "missing"]) == {**LATTICES, "missing": None}
    assert server.stats()["requests"] == requests + 1
    assert client.get_many([]) == {}


@pytest.mark.parametrize("size", [1, 1_000_000], ids=["small", "in parts"])
def test_the_store_refuses_a_long_key(client: KvsClient, server: KvsServer, size: int) -> None:
    with pytest.raises(BadMessageError, match=r"the key 'k{30}'\.\.\. has 5000000 bytes: the limit is"):
        client.put_bytes("k" * 5_000_000, bytes(size))
    assert server.stats()["keys"] == 0
    client.put_bytes("k" * MAX_STORE_KEY_BYTES, b"v")
    assert client.get_bytes("k" * MAX_STORE_KEY_BYTES) == b"v"


def test_bytes_are_last_writer_wins_values(client: KvsClient) -> None:
    assert client.get_bytes("k") is None
    for value in (b"c", b"b", b"a"):
        client.put_bytes("k", value)
        assert client.get_bytes("k") == value
    client.remove("k")
    client.put("k", SetLattice(frozenset({b"a"})))
    with pytest.raises(LatticeMismatchError, match="'k' does not accept a LWW lattice"):
        client.put_bytes("k", b"v")
    with pytest.raises(LatticeMismatchError, match="'k' holds a SET lattice, not LWW"):
        client.get_bytes("k")


def test_the_last_write_counts_also_if_another_client_has_just_written(client: KvsClient, ip: str) -> None:
    with KvsClient(ip, ip, timeout_s=WAIT_S) as other:
        for number in range(20):
            client.put_bytes("k", b"%d" % number)
        other.put_bytes("k", b"last")
        assert client.get_bytes("k") == b"last"
        client.put("k", LWW(1, b"outdated"))
        assert client.get_bytes("k") == b"last"


def test_a_read_can_wait_until_the_key_exists(client: KvsClient) -> None:
    waiting, too_short = client.get_future("k", wait_s=5.0), client.get_future("other", wait_s=0.01)
    assert too_short.result(WAIT_S) is None
    assert not waiting.done()
    client.put_bytes("k", b"v")
    value = waiting.result(WAIT_S)
    assert isinstance(value, LWW) and value.value == b"v"


def test_a_read_that_waits_finds_the_result_in_the_row_of_a_job(
    ip: str, stack: ExitStack, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ray_sched.kvs.waiting_reads.MAX_WAIT_MS", 3_600_000)
    path = str(tmp_path / "store.db")
    serve(ip, stack, stack.enter_context(closing(Store(path))))
    client = stack.enter_context(KvsClient(ip, ip, timeout_s=3600))
    assert client.get_future(ONCE + "job", wait_s=3600).result(WAIT_S) is None  # its reader asks again
    jobs = stack.enter_context(closing(JobFile(path, is_durable=True)))
    jobs.open()
    row = Row._make([0] * len(Row._fields))._replace(id="job", state="done", expires_at=math.inf, answer=b"v")
    jobs.commit(Commit(rows=[row]))
    assert client.get_future(ONCE + "job", wait_s=3600).result(WAIT_S) == LWW(0, b"v")
    assert client.existing([ONCE + "job", ONCE + "other"]) == [ONCE + "job"]


def test_an_empty_value_is_that_of_a_deleted_key(client: KvsClient) -> None:
    client.put_many({"erased": LWW(7, b""), "there": LWW(7, b"v")})
    assert client.get_many(["erased", "there", "never"]) == {
        "erased": None,
        "there": LWW(7, b"v"),
        "never": None,
    }
    assert client.deleted(["erased", "there", "never"]) == ["erased"]
    assert client.get_changed({"erased": 0, "there": 0}) == {"erased": None, "there": LWW(7, b"v")}


@pytest.mark.parametrize("size", [1, 100_000, 1_000_000])
def test_a_value_is_left_out_only_while_it_has_the_known_version(client: KvsClient, size: int) -> None:
    version = 0
    for content in b"a", b"b", b"a":
        client.remove("key")
        client.put("key", LWW(7, content * size))
        read = client.get_changed({"key": version})["key"]
        assert read == LWW(7, content * size)
        version = read.version
        assert client.get_changed({"key": version}) == {"key": LeftOut(version, size)}


def test_many_threads_share_a_client(client: KvsClient) -> None:
    def work(number: int) -> None:
        for turn in range(10):
            client.put("shared", SetLattice(frozenset({f"{number}-{turn}".encode()})))

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(work, range(8)))
    shared = client.get("shared")
    assert isinstance(shared, SetLattice) and len(shared.values) == 8 * 10


def test_a_callback_may_start_operations_but_not_wait(client: KvsClient) -> None:
    outcome: list[object] = []
    done = threading.Event()

    def callback(_: object) -> None:
        try:
            client.get("k")
        except KvsError:
            outcome.append("refused")
        client.get_future("k").add_done_callback(lambda future: (outcome.append(future.result()), done.set()))

    client.put_future("k", LWW(1, b"v")).add_done_callback(callback)
    assert done.wait(WAIT_S)
    assert outcome == ["refused", LWW(1, b"v")]


@pytest.mark.parametrize("size", [1, LARGE_BYTES])
@pytest.mark.slow
def test_the_write_of_a_cloudburst_client_stays_after_many_of_ours(client: KvsClient, size: int) -> None:
    for number in range(200):
        client.put_bytes("k", bytes([number]) * size)
        client.get("k")
    client.put("k", LWW(int(time.time() * 10), b"\0later"))
    assert client.get_bytes("k") == b"\0later"


def test_each_client_takes_the_highest_two_free_ports(
    server: KvsServer, stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    ip = server.ip
    stack.enter_context(Mailbox({"taken": f"tcp://{ip}:{6760 + 298}", "last": f"tcp://{ip}:{6460 + 20}"}))
    clients = [stack.enter_context(KvsClient(ip, ip, timeout_s=WAIT_S)) for _ in range(3)]
    assert [client.addresses for client in clients] == [
        (f"tcp://{ip}:{6460 + offset}", f"tcp://{ip}:{6760 + offset}") for offset in (299, 297, 296)
    ]
    clients[0].close()
    assert stack.enter_context(KvsClient(ip, ip)).addresses == clients[0].addresses
    monkeypatch.setattr(client_module, "OFFSETS", [20])
    clients += [stack.enter_context(KvsClient(ip, ip, timeout_s=WAIT_S)) for _ in range(3)]
    assert len({client.addresses for client in clients}) == 6, "there are always free ports"
    clients[-1].put_bytes("k", b"v")
    assert [client.get_bytes("k") for client in clients[1:]] == [b"v"] * 5


def test_an_address_of_another_machine_is_refused() -> None:
    with pytest.raises(ConfigError, match=r"'192\.0\.2\.1'.*is it an address of this machine"):
        KvsClient("127.0.2.1", "192.0.2.1")


def test_operations_survive_a_restart_of_the_server(ip: str, stack: ExitStack) -> None:
    store = Store()
    server = serve(ip, stack, store)
    client = stack.enter_context(KvsClient(ip, ip, timeout_s=0.5, retries=60))
    client.put_bytes("k", b"before")
    server.stop()
    meanwhile = client.put_bytes_future("k", b"meanwhile")
    serve(ip, stack, store)
    meanwhile.result(WAIT_S)
    assert client.get_bytes("k") == b"meanwhile"


def test_without_an_answer_it_fails(ip: str) -> None:
    with KvsClient(ip, ip, timeout_s=0.05, retries=1) as client, pytest.raises(TimedOutError):
        client.put_bytes("k", b"v")


def test_a_closed_client_fails_all_operations(ip: str) -> None:
    client = KvsClient(ip, ip, timeout_s=60.0)
    future = client.get_future("k")
    client.close()
    client.close()
    assert isinstance(future.exception(WAIT_S), KvsError)
    with pytest.raises(KvsError, match="closed"):
        client.get("k")
