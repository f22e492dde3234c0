"""A job's result belongs to the job, whatever is written to its result key later."""

from __future__ import annotations

import concurrent.futures
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

import ray_sched
from ray_sched.blobs.result_folder import ResultFolder
from ray_sched.client.client import Client
from ray_sched.cluster import names
from ray_sched.config import Config
from ray_sched.executor.executor_server import ExecutorServer
from tests.actors.in_process import group
from tests.addresses import new_addresses
from tests.waiting import WAIT_S, eventually

pytestmark = pytest.mark.slow

SIZES = 10, 5_000, 70_000, 600_000
"""One for each way: in the row, in the message, as a blob, and in parts."""


def repeated(number: int, size: int) -> bytes:
    return bytes([number]) * size


class Setup:
    def __init__(self, folder: Path, **settings: Any) -> None:
        host, self._client_ip, self._executor_ip = new_addresses(3)
        self._config = Config(host=host).replace(**{"executor.runtime_dir": str(folder / "run")}, **settings)

    @contextmanager
    def running(self) -> Iterator[Any]:
        with group(self._config) as actors:
            (executor := ExecutorServer(self._config, 0, ip=self._executor_ip)).start()
            try:
                yield actors
            finally:
                executor.stop()

    def connect(self) -> Client:
        return ray_sched.connect(self._config.host, local_ip=self._client_ip, timeout_s=WAIT_S)


@pytest.mark.parametrize("is_remote", [False, True], ids=["same machine", "other machine"])
def test_calls_that_share_a_result_key_keep_their_results(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_remote: bool
) -> None:
    def check(client: Client) -> None:
        repeat = client.function(repeated)
        for (number, size, key), id in ids.items():
            own = repeated(number, size)
            assert client.future(id).result(WAIT_S) == client.get(id) == own
            assert client.submit(bytes, client.future(id)).result(WAIT_S) == own
            assert client.function(bytes).options(detached=True)(client.future(id)).result(WAIT_S) == own
            if key:
                duplicate = repeat.options(key=key).call(number, size, response_key="latest")
                assert duplicate.result(WAIT_S) == client.future(key).result(WAIT_S) == own
                assert client.submit(bytes, duplicate).result(WAIT_S) == own
        assert client.get("latest") == "other"

    if is_remote:
        monkeypatch.setattr(ResultFolder, "of", lambda ip: None)
    setup, ids = Setup(tmp_path, **{"kvs.path": str(tmp_path / "kvs.db")}), {}
    with setup.running(), setup.connect() as client:
        futures = {}
        for number, size in enumerate(SIZES * 2):
            for key in None, f"order-{number}":
                repeat = client.function(repeated).options(detached=key is None, key=key)
                futures[number, size, key] = future = repeat.call(number, size, response_key="latest")
                assert future.done(WAIT_S) and client.get("latest") == repeated(number, size)
        client.put("latest", "other")
        for (number, size, key), future in futures.items():
            assert future.result(WAIT_S) == repeated(number, size)
            ids[number, size, key] = future.id
        with setup.connect() as other:
            check(other)
    with setup.running(), setup.connect() as client:
        check(client)


@pytest.mark.parametrize("size", [10, 70_000])
def test_a_causal_job_keeps_its_result(tmp_path: Path, size: int) -> None:
    setup = Setup(tmp_path)
    with setup.running(), setup.connect() as client, setup.connect() as other:
        repeat = client.function(repeated, consistency="multi").options(detached=True)
        jobs = [repeat.call(number, size, response_key="latest") for number in (1, 2)]
        assert all(job.done(WAIT_S) for job in jobs)
        for number, job in enumerate(jobs, 1):
            assert job.result(WAIT_S) == other.future(job.id).result(WAIT_S) == repeated(number, size)
            assert other.submit(bytes, other.future(job.id)).result(WAIT_S) == repeated(number, size)


def test_a_job_with_several_sinks_keeps_the_result_of_its_future(tmp_path: Path) -> None:
    setup = Setup(tmp_path)
    with setup.running(), setup.connect() as client, setup.connect() as other:
        client.register(lambda _, size: size, "size")
        client.register(lambda _, size: b"a" * size, "a")
        client.register(lambda _, size: b"b" * size, "b")
        client.register_dag("fork", ["size", "a", "b"], [("size", "a"), ("size", "b")])
        job = client.call_dag("fork", {"size": [70_000]}, output_key="latest", detached=True)
        first = job.result(WAIT_S)
        assert other.future(job.id).result(WAIT_S) == first
        assert {first, other.get("latest")} == {b"a" * 70_000, b"b" * 70_000}


def test_another_program_never_gets_a_later_value_for_a_plain_call(tmp_path: Path) -> None:
    setup = Setup(tmp_path)
    with setup.running(), setup.connect() as client, setup.connect() as other:
        first = client.function(repeated).call(1, 70_000, response_key="latest")
        assert first.done(WAIT_S)
        client.put("latest", "other")
        found = other.future(first.id)
        assert other.submit(bytes, found).result(WAIT_S) == found.result(WAIT_S) == repeated(1, 70_000)
        del found
        assert first.result(WAIT_S) == repeated(1, 70_000)


@pytest.mark.parametrize("result_key", ["", "latest"])
def test_a_job_whose_result_waits_for_a_full_store_is_not_done(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, result_key: str
) -> None:
    def wait_for_replies_only(futures: list[Any], timeout_s: float | None) -> Any:
        assert not isinstance(futures[0], ray_sched.Future), "done() waits for the result"
        return wait(futures, timeout_s)

    wait = concurrent.futures.wait
    setup = Setup(tmp_path, **{"kvs.max_bytes": 8 << 20})
    with setup.running() as actors, setup.connect() as client, setup.connect() as other:
        client.put("filler", bytes(7 << 20))
        job = client.function(repeated).options(detached=True).call(1, 1_500_000, response_key=result_key)
        enqueued = client.function(repeated).enqueue(2, 1_500_000)
        eventually(
            lambda: all(
                "waits for the store" in str(actors[names.INGRESS].why(each.id)) for each in (job, enqueued)
            ),
            "why names the store",
        )
        with monkeypatch.context() as patch:
            patch.setattr(ray_sched.Future, "done", lambda *_: pytest.fail("the lookup waits for the result"))
            found = other.future(job.id)
        with monkeypatch.context() as patch:
            patch.setattr(concurrent.futures, "wait", wait_for_replies_only)
            assert not (enqueued.done() or job.done() or found.done())
        assert actors[names.INGRESS].one_call(job.id).state == "running"
        client.delete("filler")
        assert found.result(WAIT_S) == job.result(WAIT_S) == repeated(1, 1_500_000)
        assert enqueued.result(WAIT_S) == repeated(2, 1_500_000)
