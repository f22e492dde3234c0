"""How many bytes travel for one large value that only one call reads, on one machine.

The whole group is in this process, so the kernel's counters of its TCP connections have all traffic.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import errno
import gc
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import ray_sched
from ray_sched.blobs import shared_files, transfers
from ray_sched.blobs.reader import Reader, Ref
from ray_sched.blobs.result_folder import ResultFolder
from ray_sched.blobs.shared_files import Content
from ray_sched.client.options import DEFAULTS, Options
from ray_sched.client.values import large_arguments
from ray_sched.client.values.argument_files import ArgumentFiles
from ray_sched.core.calls.destination import GIVEN, LONG_CALL_S, ONCE, RESULTS
from ray_sched.kvs import store
from ray_sched.kvs.lattices import MultiCausal, VectorClock
from ray_sched.kvs.transfers import Downloads
from ray_sched.kvs.value_files import folder_of
from ray_sched.serialization.reference import CloudburstReference
from ray_sched.serialization.values import dumps
from ray_sched.web.event_streams import LINES
from ray_sched.web.http_calls import HttpCalls, json_of_state, state_of
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import ports
from tests.actors.moved_bytes import (
    OVERHEAD,
    SIZE,
    VALUES,
    Machine,
    durable,
    moved_by,
    needs_linux,
)
from tests.actors.neighbours import HOST
from tests.waiting import WAIT_S, eventually

pytestmark = [pytest.mark.nightly, pytest.mark.slow, needs_linux]


def test_futures_move_nothing(machine: Machine) -> None:
    assert moved_by(lambda: machine.consume(machine.make())).in_all < OVERHEAD


def test_a_dag_with_two_readers_moves_nothing(machine: Machine) -> None:
    client = machine.client
    largest, add = client.function(lambda values: int(values.max())), client.function(lambda a, b: a + b)

    @client.dag
    def both(interval_s):
        values = machine.make(interval_s)
        return add(machine.total(values), largest(values))

    results = [both(0.0).result(WAIT_S)]
    assert moved_by(lambda: results.append(both(0.0).result(WAIT_S))).in_all < OVERHEAD
    assert results == [SIZE // 8 + 1] * 2


def register_branches(client: Any, source: Callable[..., Any], reader: Callable[..., Any]) -> None:
    """Register the DAG "branches", in which two functions get the result of `source`."""
    client.register(source, "source")
    for name in "left", "right":
        client.register(reader, name)
    client.register(lambda library, *results: [*results], "sink")
    links = [("source", "left"), ("source", "right"), ("left", "sink"), ("right", "sink")]
    client.register_dag("branches", ["source", "left", "right", "sink"], links)


@pytest.mark.parametrize(
    ("source", "lengths"),
    [
        (lambda _: ("a", np.ones(SIZE // 8), b"bc"), [1, SIZE // 8, 2]),
        (lambda _: ("a", bytes(SIZE)), [1, SIZE]),
        (lambda _: (bytes(SIZE),), [SIZE]),
        (lambda _: (("a", bytes(SIZE)), "bc"), [1, SIZE, 2]),
        (lambda _: (("a", bytes(SIZE)),), [1, SIZE]),
    ],
    ids=["array", "bytes", "one item", "nested", "nested in one item"],
)
def test_a_tuple_that_is_spread_moves_nothing(machine: Machine, source: Any, lengths: list[int]) -> None:
    def work() -> None:
        future = machine.client.call_dag("branches", {"left": ["own"]})
        assert future.result(WAIT_S) == [[3, *lengths], lengths]

    register_branches(machine.client, source, lambda library, *items: [len(item) for item in items])
    assert moved_by(work).in_all < OVERHEAD
    eventually(lambda: not machine.blobs(), "the result is freed")


def test_a_causal_step_moves_nothing_and_passes_on_what_it_has_read(machine: Machine) -> None:
    def work() -> None:
        arguments = {"source": [CloudburstReference("read")]}
        future = machine.client.call_dag("branches", arguments, consistency="multi", output_key="written")
        assert future.result(WAIT_S) == [SIZE, SIZE]

    machine.kvs.put("read", MultiCausal(VectorClock({"writer": 3}), {}, frozenset([dumps(SIZE)])))
    register_branches(machine.client, lambda library, size: bytes(size), lambda library, large: len(large))
    assert moved_by(work).in_all < OVERHEAD
    assert machine.kvs.get("written").dependencies == {"read": {"writer": 3}}


def test_a_consumer_with_a_key_moves_nothing(machine: Machine) -> None:
    def work() -> None:
        assert machine.total.options(key="once")(machine.make()).result(WAIT_S) == SIZE // 8

    assert moved_by(work).in_all < OVERHEAD


PRODUCERS: dict[str, tuple[Callable[[Any], Any], str]] = {
    "long call": (lambda make: make(1.1 * LONG_CALL_S), RESULTS),
    "key": (lambda make: make.options(key="once")(), ONCE),
    "detached": (lambda make: make.options(detached=True)(), ONCE),
    "job": (lambda make: make.enqueue(), ONCE),
}
"""How a call is made, and the prefix of the key of its result."""


@pytest.mark.parametrize("has_ended", [False, True], ids=["open", "ended"])
@pytest.mark.parametrize("producer", PRODUCERS)
def test_a_kept_result_moves_once_to_the_store(machine: Machine, producer: str, has_ended: bool) -> None:
    produce, prefix = PRODUCERS[producer]
    keys = []

    def work() -> None:
        future = produce(machine.make)
        keys.append(prefix + future.id)
        if has_ended:
            eventually(lambda: machine.kvs.existing(keys), "the result is stored")
            assert future.done(WAIT_S)
        machine.consume(future, keys[0])

    moved = moved_by(work)
    assert SIZE < moved.in_all < SIZE + OVERHEAD and moved.to_ingress < OVERHEAD
    assert machine.has_plain_value(keys[0])


def test_the_job_of_another_program_is_an_input_that_stays_out_of_the_ingress(machine: Machine) -> None:
    job = machine.make.enqueue()
    eventually(lambda: machine.kvs.existing([ONCE + job.id]), "the result is stored")
    with contextlib.closing(ray_sched.connect(HOST)) as other:
        found = other.future(job.id)
        assert found.done(WAIT_S)
        totals = other.function(lambda values: int(values.sum()))
        assert totals(np.ones(1)).result(WAIT_S) == 1
        moved = moved_by(lambda: [totals(found).result(WAIT_S) for _ in range(3)])
    assert moved.in_all < SIZE + OVERHEAD and moved.to_ingress < OVERHEAD


def test_a_result_key_is_written_and_read_past_the_ingress(machine: Machine) -> None:
    moved = moved_by(lambda: machine.consume(machine.make.call(response_key="chosen")))
    assert moved.in_all < 2 * SIZE + OVERHEAD and moved.to_ingress < OVERHEAD
    assert machine.has_plain_value("chosen")


def test_a_dag_with_branches_writes_its_result_key_past_the_ingress(machine: Machine) -> None:
    client = machine.client
    for name in "source", "left", "right":
        client.register(lambda library, *_: 0, name)
    client.register(lambda library, *_: np.ones(SIZE // 8), "sink")
    links = [("source", "left"), ("source", "right"), ("left", "sink"), ("right", "sink")]
    client.register_dag("diamond", ["source", "left", "right", "sink"], links)
    moved = moved_by(lambda: client.call_dag("diamond", {}, output_key="chosen").done(WAIT_S))
    assert SIZE < moved.in_all < SIZE + OVERHEAD and moved.to_ingress < OVERHEAD
    assert machine.has_plain_value("chosen")


def test_other_programs_read_a_kept_result_from_the_store(machine: Machine) -> None:
    def work() -> None:
        job = machine.make.enqueue(0.2)
        with contextlib.closing(ray_sched.connect(HOST)) as other:
            assert other.future(job.id).result(WAIT_S).sum() == SIZE // 8

    assert moved_by(work).to_ingress < OVERHEAD


@pytest.mark.parametrize("producer", ["future", *PRODUCERS])
def test_with_full_folders_results_go_straight_to_the_store(
    machine: Machine, producer: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def no_space(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    def work() -> None:
        future = produce(machine.make)
        machine.consume(future, prefix and prefix + future.id)
        assert future.result(WAIT_S).sum() == SIZE // 8

    monkeypatch.setattr(ResultFolder, "add", no_space)
    produce, prefix = PRODUCERS.get(producer, (lambda make: make(), ""))
    assert moved_by(work).to_ingress < OVERHEAD


def test_large_bytes_in_a_short_list_move_nothing(machine: Machine) -> None:
    make, length = (
        machine.client.function(lambda: [1, bytes(SIZE)]),
        machine.client.function(lambda a: len(a[1])),
    )
    results = []
    assert moved_by(lambda: results.append(length(make()).result(WAIT_S))).in_all < OVERHEAD
    assert results == [SIZE]


# --- HTTP ---

PNG = b"\x89PNG\r\n\x1a\n"


@pytest.fixture
def web(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> Iterator[HttpCalls]:
    """The calls of the Web actor. Nobody may unpickle a large result."""

    class Image:
        def _repr_png_(self) -> bytes:
            return PNG + bytes(SIZE)

    machine.client.register(lambda _: ["a" * SIZE], "json")
    machine.client.register(lambda _: bytes(SIZE), "bytes")
    machine.client.register(lambda _: Image(), "image")
    monkeypatch.delattr(Content, "load")
    with contextlib.closing(HttpCalls(machine.config)) as calls:
        yield calls


def requested(web: HttpCalls, name: str, options: Options = DEFAULTS) -> tuple[str, bytes]:
    """Return the media type and the body of the answer to a request."""

    async def request() -> Any:
        with web.receiving():
            return await web.respond(
                cb.FunctionCall(name=name), (), WAIT_S, "", options, asyncio.Event().wait
            )

    response = asyncio.run(request())
    return response.media_type, response.body


ANSWERS = {
    "json": ("application/json", json.dumps(["a" * SIZE]).encode()),
    "bytes": ("application/octet-stream", bytes(SIZE)),
    "image": ("image/png", PNG + bytes(SIZE)),
}


@pytest.mark.parametrize("name", ANSWERS)
def test_the_result_of_an_http_call_moves_nothing(machine: Machine, web: HttpCalls, name: str) -> None:
    answers = []
    gc.disable()  # a server that is idle would not collect cycles
    try:
        assert moved_by(lambda: answers.append(requested(web, name))).in_all < OVERHEAD
        assert answers == [ANSWERS[name]]
        eventually(lambda: not machine.blobs(), "the result is freed")
    finally:
        gc.enable()


@pytest.mark.parametrize("count", [1, 4], ids=["closed early", "read to its end"])
def test_the_items_of_an_http_stream_move_nothing(machine: Machine, web: HttpCalls, count: int) -> None:
    def items():
        yield from ("a" * SIZE, 1, PNG + bytes(SIZE))

    async def read() -> None:
        with web.receiving():
            call = cb.FunctionCall(name="items")
            response = await web.respond(call, (), WAIT_S, LINES, DEFAULTS, has_left.wait)
            await response({"type": "http"}, receive, send)

    async def receive() -> Any:
        await has_left.wait()
        return {"type": "http.disconnect"}

    async def send(message: Any) -> None:
        lines.extend(map(json.loads, message.get("body", b"").splitlines()))
        if len(lines) == count:
            has_left.set()
            await asyncio.Event().wait()

    machine.client.function(items, name="items")
    lines, has_left = [], asyncio.Event()
    gc.disable()
    try:
        assert moved_by(lambda: asyncio.run(read())).in_all < OVERHEAD
        image = f"data:image/png;base64,{base64.b64encode(PNG + bytes(SIZE)).decode()}"
        assert lines == ["a" * SIZE, 1, image][:count]
        eventually(lambda: not machine.blobs(), "the items are freed")
    finally:
        gc.enable()


def test_http_calls_with_a_key_share_a_result_past_the_ingress(web: HttpCalls) -> None:
    answers = []
    moved = moved_by(lambda: answers.extend(requested(web, "json", Options(key="once")) for _ in range(2)))
    assert moved.in_all < 2 * SIZE + OVERHEAD and moved.to_ingress < OVERHEAD
    assert answers == [ANSWERS["json"]] * 2


def test_the_result_of_an_http_job_is_read_past_the_ingress(machine: Machine, web: HttpCalls) -> None:
    async def run() -> None:
        with web.receiving():
            id = await web.start(cb.FunctionCall(name="json"))
            assert json.loads(json_of_state(state_of(id, await web.result(id))))["result"] == ["a" * SIZE]
        assert (
            machine.client.submit(lambda texts: len(texts[0]), machine.client.future(id)).result(WAIT_S)
            == SIZE
        )

    assert moved_by(lambda: asyncio.run(run())).to_ingress < OVERHEAD


# --- arguments ---


def check_through_store(machine: Machine, work: Callable[[], int]) -> None:
    """The argument goes to the store and from there to the executor, and is freed."""
    results = []
    moved = moved_by(lambda: results.append(work()))
    assert results == [SIZE // 8]
    assert SIZE < moved.in_all < SIZE + OVERHEAD and moved.to_ingress < OVERHEAD
    assert len(machine.written) == 1
    eventually(lambda: not machine.given_keys(), "the argument is freed")


@durable
def test_shared_and_stored_values_move_only_to_the_store(machine: Machine) -> None:
    def share() -> None:
        shared = machine.client.share(VALUES)
        for _ in range(3):
            machine.consume(shared)

    def put() -> None:
        machine.client.put("key", VALUES)
        machine.consume(CloudburstReference("key"))
        assert np.array_equal(machine.client.get("key"), VALUES)

    for moved in moved_by(share), moved_by(put):
        assert SIZE < moved.in_all < SIZE + OVERHEAD and moved.to_ingress < OVERHEAD


@pytest.mark.parametrize(("machine", "copies"), [(False, 0), (True, 1)], indirect=["machine"])
def test_a_large_variable_moves_only_to_the_disk_of_the_store(machine: Machine, copies: int) -> None:
    def work() -> None:
        for factor in range(3):
            total = machine.client.function(lambda factor=factor: factor * int(values.sum()))
            assert total().result(WAIT_S) == factor * SIZE // 8

    values = np.ones(SIZE // 8)
    moved = moved_by(work)
    assert copies * SIZE < moved.in_all < copies * SIZE + OVERHEAD and moved.to_ingress < OVERHEAD


def test_an_argument_moves_nothing(machine: Machine) -> None:
    assert moved_by(lambda: machine.consume(VALUES)).in_all < OVERHEAD


def test_the_argument_of_a_call_with_a_key_moves_nothing(machine: Machine) -> None:
    assert moved_by(lambda: machine.total.options(key="once")(VALUES).result(WAIT_S)).in_all < OVERHEAD
    eventually(lambda: not machine.given_keys(), "the argument is freed")


KILLED_AFTER_ITS_CALLS = f"""
import os, sys, time
import numpy as np
import ray_sched

def wait_for(path):
    while not os.path.exists(path):
        time.sleep(0.01)

client = ray_sched.connect("{HOST}")
gate = client.function(wait_for).options(key="gate")(sys.argv[1])
add = client.function(lambda _, values: int(values.__iadd__(1).sum()))
add.options(key="function")(gate, np.ones(500_000))
client.dag(lambda gate, values: add(gate, values)).options(key="dag")(gate, np.ones(10_000))
while not all(call.is_accepted for call in [*client.calls.table.unfinished.values()]):
    time.sleep(0.01)
os.kill(os.getpid(), 9)
"""


@pytest.mark.parametrize("space", [1.0, 0.0], ids=["store", "message"])
def test_the_arguments_of_calls_with_keys_outlive_their_program(
    machine: Machine, space: float, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store, "MAX_WITH_GIVEN", space)
    monkeypatch.setattr(transfers, "CONNECT_S", 0.1)
    command = [sys.executable, "-c", KILLED_AFTER_ITS_CALLS, str(tmp_path / "killed")]
    assert subprocess.run(command, check=False, timeout=WAIT_S).returncode == -9
    shared_files.remove_abandoned()
    stored = [key for given in machine.ingress.owner.given.of.values() for key in given.keys]
    (tmp_path / "killed").touch()
    assert [machine.client.future(key).result(WAIT_S) for key in ("function", "dag")] == [1_000_000, 20_000]
    assert len(stored) == space, "the smaller argument is in the message"
    eventually(lambda: not machine.kvs.existing(stored), "the arguments are freed")


@durable
def test_the_argument_of_a_call_with_a_key_is_stored_and_read_from_its_file(machine: Machine) -> None:
    moved = moved_by(lambda: machine.total.options(key="once")(VALUES).result(WAIT_S))
    assert SIZE < moved.in_all < SIZE + OVERHEAD and moved.to_ingress < OVERHEAD
    eventually(lambda: not machine.given_keys(), "the argument is freed")


@durable
@pytest.mark.parametrize("fits", [True, False], ids=["message", "file"])
def test_a_call_with_a_key_runs_although_the_store_is_full(
    machine: Machine, fits: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store, "MAX_WITH_GIVEN", 0.0)
    monkeypatch.setattr(large_arguments.LargeArguments, "_fits_in_message", lambda self, large: fits)
    if fits:
        monkeypatch.setattr(Reader, "open", None)
    else:
        monkeypatch.setattr(large_arguments, "without_files", None)
    assert machine.total.options(key="once")(VALUES).result(WAIT_S) == SIZE // 8


def test_a_client_knows_the_message_limit_of_its_group(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store, "MAX_WITH_GIVEN", 0.0)
    with ExitStack() as stack:
        machine = Machine(stack, tmp_path, is_durable=True, **{"scheduler.max_message_bytes": SIZE // 2})
        assert machine.total.options(key="once")(VALUES).result(WAIT_S) == SIZE // 8


def test_an_argument_above_a_low_message_limit_goes_through_the_store(tmp_path: Path) -> None:
    with ExitStack() as stack:
        machine = Machine(stack, tmp_path, is_durable=True, **{"scheduler.max_message_bytes": 200_000})
        length = machine.client.function(len)
        for options in {}, {"key": "once"}, {"detached": True}:
            assert length.options(**options)(bytes(900_000)).result(WAIT_S) == 900_000


@durable
def test_an_argument_keeps_its_future_when_it_moves_into_the_message(machine: Machine) -> None:
    async def in_loop() -> Any:
        return add.options(key="once")([VALUES, machine.client.submit(abs, -1)])

    add = machine.client.function(lambda pair: int(pair[0].sum()) + pair[1])
    assert asyncio.run(in_loop()).result(WAIT_S) == SIZE // 8 + 1


@pytest.mark.parametrize("machine", [False, True], ids=["temporary", "durable"], indirect=True)
@pytest.mark.parametrize("is_near", [True, False], ids=["one machine", "another machine"])
def test_the_argument_of_a_job_is_the_file_of_the_store(
    machine: Machine, is_near: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def only_in_store(reader: Reader, ref: Ref, here: Any = Reader._here) -> Content | None:
        return here(reader, ref) if is_near and ref.path else None  # as if the program had exited

    monkeypatch.delattr(Downloads, "part")
    monkeypatch.setattr(Reader, "_here", only_in_store)
    results, copies = [], machine.client.peer.is_durable + (not is_near)
    moved = moved_by(lambda: results.append(machine.total.enqueue(VALUES).result(WAIT_S)))
    assert results == [SIZE // 8]
    assert 0 < moved.in_all - copies * SIZE < OVERHEAD and len(machine.written) == 1
    eventually(lambda: not (machine.given_keys() or os.listdir(folder_of(HOST))), "the argument is freed")


@pytest.mark.parametrize("way", ["no files", "one connection"])
def test_the_argument_of_a_program_without_files_goes_through_the_store(
    machine: Machine, way: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = f"{HOST}:{ports.RELAY}" if way == "one connection" else HOST
    if way == "no files":  # as with keys
        monkeypatch.setattr(ArgumentFiles, "may_use_files", lambda *_: False)
    with contextlib.closing(ray_sched.connect(host)) as client:
        total = client.function(lambda values: int(values.sum()))
        assert total(np.ones(1)).result(WAIT_S) == 1
        results = []
        assert moved_by(lambda: results.append(total(VALUES).result(WAIT_S))).to_ingress < OVERHEAD
    assert results == [SIZE // 8] and len(machine.written) == 1
    eventually(lambda: not machine.given_keys(), "the argument is freed")


def test_an_argument_that_the_executor_cannot_fetch_goes_through_the_store(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Reader, "_here", lambda *_: None)
    monkeypatch.setattr(Reader, "_is_avoided", lambda *_: True)
    check_through_store(machine, lambda: machine.total(VALUES).result(WAIT_S))


def test_an_open_call_has_its_argument_from_the_store_after_close(machine: Machine, tmp_path: Path) -> None:
    def wait_for(path: Path) -> None:
        while not path.exists():
            time.sleep(0.01)

    def work() -> int:
        with contextlib.closing(ray_sched.connect(HOST)) as client:
            gate = client.submit(wait_for, tmp_path / "closed")
            total = client.function(lambda _, values, path: path.write_text(str(int(values.sum()))))
            total(gate, VALUES, answer)
        monkeypatch.setattr(Reader, "_here", lambda *_: None)
        (tmp_path / "closed").touch()
        eventually(lambda: answer.exists() and answer.read_text(), "the call runs")
        return int(answer.read_text())

    answer = tmp_path / "answer"
    with pytest.MonkeyPatch.context() as monkeypatch:
        check_through_store(machine, work)


@durable
def test_stored_arguments_are_as_they_were_given(machine: Machine) -> None:
    text, items = "é" * SIZE, [bytes(SIZE)]
    describe = machine.client.function(lambda a, b, c, *, d: (a == "é" * SIZE, b is c[0], len(b[0]), d))
    assert describe.enqueue(text, items, [items], d=(1, 2)).result(WAIT_S) == (True, True, SIZE, (1, 2))
    assert len(machine.written) == 2


@pytest.mark.parametrize("machine", [False, True], ids=["temporary", "durable"], indirect=True)
def test_a_failed_job_holds_its_argument_for_a_retry(machine: Machine, tmp_path: Path) -> None:
    total = machine.client.function(lambda values, path: path.read_text() or int(values.sum()))
    job = total.enqueue(VALUES, tmp_path / "mended")
    assert isinstance(job.exception(WAIT_S), FileNotFoundError)
    eventually(lambda: not machine.ingress.owner.given.of, "the job is only a row")
    (tmp_path / "mended").touch()
    machine.client.retry(job.id)
    assert machine.client.future(job.id).result(WAIT_S) == SIZE // 8
    eventually(lambda: not machine.given_keys(), "the argument is freed")


@durable
@pytest.mark.parametrize(("size", "stored"), [(60_000, 0), (100_000, 1), (500_000, 1)])
def test_a_waiting_job_has_each_large_argument_in_the_store(machine: Machine, size: int, stored: int) -> None:
    length = machine.client.function(len)
    job = length.options(delay_s=30).enqueue(bytes(size))
    in_ingress = len(machine.ingress.owner.table.calls[job.id].arguments)
    assert (len(machine.given_keys()), in_ingress < 1000) == (stored, stored)
    assert job.cancel() and length.enqueue(bytes(size)).result(WAIT_S) == size
    eventually(lambda: not machine.given_keys(), "the arguments are freed")


@durable
def test_an_argument_that_the_store_refuses_travels_in_the_message(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store, "MAX_WITH_GIVEN", 0.0)
    monkeypatch.setattr(large_arguments, "AVOID_S", 3600.0)
    assert [machine.total.enqueue(VALUES).result(WAIT_S) for _ in range(2)] == [SIZE // 8] * 2
    assert len(machine.written) == 1 and not machine.given_keys(), "only the first one tries the store"


def test_a_lost_result_is_made_again_from_the_files_of_its_program(machine: Machine) -> None:
    def files() -> set[str]:
        return {
            name
            for name in os.listdir(shared_files.folder())
            if name.startswith(f"{os.getpid()}-") and "." not in name
        }

    before = files()  # of earlier tests, which may be freed at any time
    doubled = machine.client.function(lambda values: 2 * values).options(retries=1)(VALUES)
    last = machine.client.function(lambda values: values / 2).options(retries=1)(doubled)
    assert last.done(WAIT_S)
    del doubled
    with contextlib.closing(ResultFolder.of(HOST)) as folder:
        eventually(lambda: len(folder.names()) == 1, "the first result is freed")
        folder.remove(*folder.names())
    machine.consume(last)
    assert not machine.written
    eventually(lambda: len(files() - before) == 1, "only the argument has a file", details=files)
    del last
    eventually(lambda: gc.collect() is None or files() <= before, "the file is freed", details=files)


def test_a_delayed_job_has_its_argument_after_a_new_start_of_the_group(tmp_path: Path) -> None:
    def length(values: Any) -> int:
        return len(values)

    with ExitStack() as stack:
        machine = Machine(stack, tmp_path, is_durable=True)
        job = machine.client.function(length).options(delay_s=3600).enqueue(VALUES).id
        eventually(lambda: job not in machine.ingress.owner.table.calls, "the job is only a row")
    with ExitStack() as stack:
        machine = Machine(stack, tmp_path, is_durable=True)
        machine.written = [f"{GIVEN}{job}-0"]
        assert machine.given_keys() == machine.written
        assert machine.client.future(job).cancel()
        eventually(lambda: not machine.given_keys(), "the argument is freed")
