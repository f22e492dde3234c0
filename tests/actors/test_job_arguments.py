"""The large arguments of jobs are only on the disk, whoever makes the jobs."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import json
import time
from pathlib import Path
from typing import Any

import pytest

import ray_sched
from ray_sched.blobs import own_files
from ray_sched.client.options import DEFAULTS
from ray_sched.kvs.client import KvsClient
from ray_sched.scheduler.handle_methods import HandleMethods
from ray_sched.web.http_calls import HttpCalls
from ray_sched.wire import cloudburst_pb2 as cb
from tests.actors.moved_bytes import OVERHEAD, SIZE, VALUES, Machine, durable, moved_by, needs_linux
from tests.actors.neighbours import HOST
from tests.waiting import WAIT_S, eventually

pytestmark = [pytest.mark.slow, needs_linux]


def in_ingress(machine: Machine, id: str) -> int:
    """Return the size of the arguments that the Ingress has of a call."""
    return len(machine.ingress.owner.table.calls[id].arguments)


@durable
def test_jobs_from_an_event_loop_keep_their_order_and_have_their_arguments_in_the_store(
    machine: Machine, tmp_path: Path
) -> None:
    def note(value: bytes) -> None:
        while not (tmp_path / "go").exists():
            time.sleep(0.01)
        with open(tmp_path / "sizes", "a") as file:
            file.write(f"{len(value)} ")

    async def make() -> list[Any]:
        job = machine.client.function(note).options(detached=True, lock="order")
        return [job(b""), job(bytes(100_000)), job(b"1"), job.enqueue(bytes(200_000))]

    jobs = asyncio.run(make())
    try:
        assert in_ingress(machine, jobs[3].id) < 1000
        eventually(lambda: in_ingress(machine, jobs[1].id) < 1000, "the argument has left the Ingress")
        assert len(machine.given_keys()) == 2
    finally:
        (tmp_path / "go").touch()
    assert [job.result(WAIT_S) for job in jobs] == [None] * 4
    assert (tmp_path / "sizes").read_text() == "0 100000 1 200000 "
    eventually(lambda: not machine.given_keys(), "the arguments are freed")


@durable
@pytest.mark.parametrize("kind", [cb.JSON, cb.BYTES])
def test_an_http_job_has_its_argument_in_the_store(machine: Machine, kind: Any) -> None:
    def describe(given: tuple[str, int] | bytes) -> str:
        return f"{type(given).__name__} {len(given)}"

    async def run() -> bytes:
        call = cb.FunctionCall(name="describe")
        call.arguments.values.add(body=json.dumps(["a" * SIZE, 1]).encode(), type=kind, whole=True)
        with contextlib.closing(HttpCalls(machine.config)) as web, web.receiving():
            return (await web.result(await web.start(call))).body

    machine.client.function(describe, name="describe")
    answers = []
    assert moved_by(lambda: answers.append(asyncio.run(run()))).to_ingress < OVERHEAD
    assert json.loads(answers[0]) == ("tuple 2" if kind == cb.JSON else f"bytes {SIZE + 7}")
    assert len(machine.written) == 1
    eventually(lambda: not machine.given_keys(), "the argument is freed")


@durable
@pytest.mark.parametrize("is_far", [False, True])
@pytest.mark.slow
def test_a_large_http_body_does_not_pass_the_ingress(
    machine: Machine, is_far: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run() -> None:
        call = cb.FunctionCall(name="length")
        bodies = [(call.arguments.values.add(type=cb.BYTES), memoryview(bytes(SIZE)))]
        with contextlib.closing(HttpCalls(machine.config)) as web, web.receiving():
            response = await web.respond(call, bodies, WAIT_S, "", DEFAULTS, asyncio.Event().wait)
            assert json.loads(response.body) == SIZE
            name = call.arguments.values[0].shared
            await asyncio.to_thread(eventually, lambda: name not in own_files._by_name, "the file is freed")

    if is_far:  # executors do not find the server's files
        monkeypatch.setattr("ray_sched.blobs.reader.Reader._here", lambda *given: None)
    machine.client.function(lambda x: len(x), name="length")  # noqa: PLW0108
    gc.disable()  # a quiet server does not collect cycles
    try:
        assert moved_by(lambda: asyncio.run(run())).to_ingress < OVERHEAD
    finally:
        gc.enable()
    assert machine.written or not is_far
    eventually(lambda: not machine.given_keys(), "the argument is freed")


@durable
def test_the_jobs_of_a_schedule_share_its_argument_in_the_store(machine: Machine) -> None:
    def work() -> None:
        with contextlib.closing(ray_sched.connect(HOST)) as client:
            client.schedule("sum", lambda values: int(values.sum()), "* * * * * *", args=(VALUES,))
        eventually(lambda: len(machine.client.jobs(state="done")) >= 2, "two jobs have run")

    assert moved_by(work).to_ingress < OVERHEAD
    assert {machine.client.future(job.id).result(WAIT_S) for job in machine.client.jobs()} == {SIZE // 8}


@durable
def test_a_job_from_the_actor_handle_has_its_argument_in_the_store(machine: Machine) -> None:
    def work() -> None:
        kvs = KvsClient.of_group(machine.config)
        with kvs, contextlib.closing(HandleMethods(machine.config, kvs)) as handle:
            id = asyncio.run(handle.enqueue({}, "length", bytes(SIZE)))
        assert machine.client.future(id).result(WAIT_S) == SIZE

    machine.client.function(len, name="length")
    assert moved_by(work).to_ingress < OVERHEAD
    eventually(lambda: not machine.given_keys(), "the argument is freed")
