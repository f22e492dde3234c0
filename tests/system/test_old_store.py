"""A group starts with the store that commit 82cbf8b has written (`write_old_store.py`), and runs what it
has."""

from __future__ import annotations

import gzip
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import ray_sched
from ray_sched.client.client import Client
from ray_sched.cluster.group import Group
from ray_sched.config import Config
from tests.addresses import reserved
from tests.system.write_old_store import HOST

pytestmark = [pytest.mark.slow, pytest.mark.cluster]
runs_byte_code = pytest.mark.skipif(sys.version_info[:2] != (3, 11), reason="the store has byte code of 3.11")

WAIT_S = 60.0


@pytest.fixture(scope="module")
def old(cluster: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    store = tmp_path_factory.mktemp("old") / "store.db"
    store.write_bytes(gzip.decompress(Path(__file__).with_name("old_store.db.gz").read_bytes()))
    settings = {"kvs.path": str(store), "executor.count": 1, "web.port": 0}
    settings["executor.runtime_dir"] = str(store.with_name("runtime"))
    with reserved(HOST):  # the stored functions and DAGs connect to it
        group = Group.start(Config(host=HOST, start_timeout_s=240.0).replace(**settings))
        try:
            with ray_sched.connect(HOST, timeout_s=WAIT_S) as client:
                yield client
        finally:
            group.stop(30.0)


@runs_byte_code
@pytest.mark.parametrize(
    ("name", "arguments", "result"),
    [
        ("client", (), 1024),
        ("options", (), 9),
        ("private", (), 4),
        ("remote-dag", (), 116),
        ("state", (), (70_001, {"old", "new"}, {"apples": 3, "pears": 4})),
        ("shared", (), 6),
        ("library", (), ("hello", "hello")),
        ("closure", (6,), 42),
        ("large", (), 1 << 20),
        ("generator", (), [1]),
    ],
)
def test_a_public_function_runs(old: Client, name: str, arguments: tuple[int, ...], result: Any) -> None:
    assert old.function(f"old-{name}")(*arguments).result(WAIT_S) == result


@runs_byte_code
def test_a_public_dag_runs(old: Client) -> None:
    assert old.call_dag("old-dag", [3]).result(WAIT_S) == 116


@runs_byte_code
def test_the_function_that_closures_share_runs(old: Client) -> None:
    assert ray_sched.RemoteFunction(old, old.get("old-template"))([7], 6).result(WAIT_S) == 42


@runs_byte_code
def test_stored_remote_functions_dags_and_counters_work_in_a_program(old: Client) -> None:
    function, dag, counter = old.get("old-objects")
    try:
        assert function(4).result(WAIT_S) == 16
        assert (function._options.retries, function._options.retry_on) == (2, (KeyError,))
        assert dag(3).result(WAIT_S) == 116
        assert counter.value == old.counter("old-hits").value >= 70_000
    finally:
        for client in {function._client, dag._client}:
            client.close()


def test_stored_errors_keep_their_types(old: Client) -> None:
    error = old.get("old-error")
    assert isinstance(error, KeyError) and isinstance(error, ray_sched.ExecutionError)
    assert error.args == ("tea",)
    with pytest.raises(ZeroDivisionError):
        old.future("old-failed").result(WAIT_S)
