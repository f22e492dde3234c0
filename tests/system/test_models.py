"""Functions with batches and with `setup`, on a real group."""

from __future__ import annotations

import functools
import importlib
import os
import signal
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import httpx
import numpy as np
import pytest

import ray_sched
from ray_sched.cli import group_status
from ray_sched.client.client import Client
from ray_sched.cluster.group import Group
from ray_sched.core.catalog.function_settings import NO_SETTINGS, settings_in
from ray_sched.errors import BadMessageError
from tests.system.conftest import CONFIG, HOST
from tests.waiting import WAIT_S, eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

URL, HEADERS = f"http://{CONFIG.host}:{CONFIG.web.port}", {"Authorization": f"Bearer {CONFIG.web.token}"}
FILLS: dict[str, Any] = {"batch_wait_s": 60}
"""Then only full batches run."""
MODULE = """
import os
model, scale, loads = None, 1, []

def load():
    global model
    loads.append(1)
    model = [scale]

def predict(x):
    return model[0] * x, len(loads)

def other():
    return model, loads
"""


@pytest.fixture
def own(group: Group) -> Iterator[Client]:
    """A program of its own, whose releases end with the test."""
    with ray_sched.connect(HOST) as client:
        yield client


@pytest.fixture(scope="module", autouse=True)
def no_release_stays(group: Group) -> Iterator[None]:
    yield
    eventually(lambda: not replicas(group, ""), "all releases have ended")


def replicas(group: Group, name: str) -> int:
    """Return how many executors of nameless releases take calls, for functions whose names end so."""
    return sum(f"{name}~" in each["type"] for each in group_status.of_group(group)["executors"])


# --- batches ---


def test_a_batch_has_calls_of_two_programs_and_of_http(client: Client, own: Client) -> None:
    def label(texts: list[str], times: list[int] = 1, *, ends: list[str] = "") -> list[str]:  # type: ignore[assignment]
        return [f"{text * n}{end} of {len(texts)}" for text, n, end in zip(texts, times, ends, strict=True)]

    labels = client.function(label, name="label", batch_size=5, **FILLS)
    futures = [labels("a", ends="!"), own.function("label")("b", 2), own.function("label")(wrong=1)]
    with ThreadPoolExecutor() as threads, httpx.Client(base_url=URL, headers=HEADERS, timeout=60) as http:
        good, bad = threads.map(lambda body: http.post("/functions/label", json=body), [{"texts": "c"}, []])
        described = http.get("/openapi.json").json()["paths"]["/functions/label"]["post"]
    assert [futures[0].result(), futures[1].result(), good.json()] == ["a! of 3", "bb of 3", "c of 3"]
    assert isinstance(futures[2].exception(), TypeError)
    assert (bad.status_code, "missing a required argument: 'texts'" in bad.text) == (422, True)
    assert described["responses"]["200"]["content"]["application/json"]["schema"] == {"type": "string"}


def test_an_exception_in_the_list_fails_its_item_and_another_length_fails_all(client: Client) -> None:
    @client.function(batch_size=3, **FILLS)
    async def pairs(numbers: list[int]) -> list[Any]:
        return [(x, x) if x else ValueError("zero") for x in numbers if x >= 0]

    one, error, two = client.map(pairs, [1, 0, 2], errors="return")
    assert (one, two, isinstance(error, ValueError)) == ((1, 1), (2, 2), True)
    for error in client.map(pairs, [1, -1, 2], errors="return"):
        assert "a batch of 3 requests returned 2 results" in str(error)


def test_a_batch_function_may_return_an_array_and_be_a_part_of_a_dag(client: Client) -> None:
    double = client.function(lambda numbers: np.array(numbers) * 2, batch_size=8)
    assert [*client.map(double, range(20))] == [*range(0, 40, 2)]
    assert double.options(detached=True)(4).result() == 8
    assert client.dag(lambda x: double(double(x)))(1).result() == 4


def test_a_batching_function_of_a_dag_gets_batches_although_it_is_slow(client: Client) -> None:
    def slow(library: object, numbers: list[int]) -> list[tuple[int, int]]:
        time.sleep(0.05)
        return [[number, len(numbers)] for number in numbers]  # type: ignore[misc]

    client.register(slow, "slow_batches")
    client.register_dag("slow_batches", [ray_sched.DagFunction("slow_batches", batching=True)])
    futures = [client.call_dag("slow_batches", {"slow_batches": [number]}) for number in range(200)]
    numbers, sizes = zip(*[future.result() for future in futures], strict=True)
    client.delete_dag("slow_batches")
    assert numbers == tuple(range(200))
    assert 1 < max(sizes) <= CONFIG.executor.batch_size


def test_settings_need_the_code(client: Client) -> None:
    named = client.register(lambda library: 1, "with_library")
    for function in "with_library", named:
        with pytest.raises(BadMessageError, match=r"requires? the Python function"):
            client.function(function, batch_size=2)


# --- setup ---


@pytest.mark.nightly
def test_what_setup_sets_stays_and_its_release_ends_with_the_program(group: Group, own: Client) -> None:
    script: dict[str, Any] = {"__name__": "__main__", "functools": functools, "os": os}
    exec(
        "model, loads = None, []\n"
        "@functools.cache\n"
        "def cached(): loads.append('cache'); return os.getpid()\n"
        "def load(): global model; model = cached(); loads.append('setup')\n"
        "def kept(): return model == cached() == os.getpid(), loads\n",
        script,
    )
    kept = own.function(script["kept"], setup=script["load"], replicas=2)
    assert [kept().result() for _ in range(5)] == [(True, ["cache", "setup"])] * 5
    eventually(lambda: replicas(group, "kept") == 2, "both replicas are ready")
    own.close()
    eventually(lambda: not replicas(group, "kept"), "the release ends")


@pytest.mark.nightly
def test_setup_sets_a_variable_of_a_module(
    own: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "scaling_model.py").write_text(MODULE)
    monkeypatch.syspath_prepend(tmp_path)
    module: Any = importlib.import_module("scaling_model")
    try:
        module.scale = 3
        predict = own.function(module.predict, setup=module.load)
        assert predict(2).result() == (6, 1)
        module.model = "of the program"
        assert {model for model, _ in own.map(lambda _: module.other(), range(30))} == {"of the program"}
        module.model = None
        assert {*own.map(predict, [2] * 30)} == {(6, 1)}
    finally:
        del sys.modules["scaling_model"]


def test_a_module_declares_a_function_with_batches_and_setup(
    own: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "declared_model.py").write_text(
        f"{MODULE}\nimport ray_sched\n"
        "@ray_sched.function(batch_size=3, batch_wait_s=60, setup=load)\n"
        "def scaled(xs): return [[model[0] * x, len(xs), len(loads)] for x in xs]\n"
        "@ray_sched.function(batch_size=3, setup=load)\n"
        "def at_once(xs): return [[model[0] * x, len(xs), len(loads)] for x in xs]\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    module = importlib.import_module("declared_model")
    scaled, at_once = module.scaled, module.at_once
    try:
        assert [*own.map(scaled, [1, 2, 3])] == [[1, 3, 1], [2, 3, 1], [3, 3, 1]]
        assert own.dag(lambda x: at_once(xs=x))(4).result() == [4, 1, 1]
    finally:
        del sys.modules["declared_model"]
        own.function(abs, name="declared_model.scaled")
        own.function(abs, name="declared_model.at_once")


def test_a_dag_calls_a_function_with_setup_in_its_release(group: Group, own: Client) -> None:
    def load() -> None:
        os.environ["LOADS_OF_MODEL"] = os.environ.get("LOADS_OF_MODEL", "") + "1"

    def state(interval_s: float = 0) -> tuple[int, str | None]:
        time.sleep(interval_s)
        return os.getpid(), os.environ.get("LOADS_OF_MODEL")

    model, ordinary = own.function(state, setup=load), own.function(state)
    first, second, other = own.dag(lambda: (model(), model(interval_s=0), ordinary()))().result(WAIT_S)
    assert first == second == model().result(WAIT_S) and first[1] == "1"
    assert other[0] != first[0] and other[1] is None
    pinned = [name for each in group_status.of_group(group)["executors"] for name in each["functions"]]
    assert pinned and all(settings_in(name) == NO_SETTINGS for name in pinned)


@pytest.mark.nightly
def test_a_dag_with_a_name_keeps_the_release_of_its_function_and_passes_on_its_time_limit(
    group: Group, client: Client, own: Client
) -> None:
    def in_dag(interval_s: float) -> int:
        time.sleep(interval_s)
        return os.getpid()

    model, other = own.function(in_dag, setup=dict), own.function(lambda: 1, setup=list)
    own.dag(lambda seconds: model(interval_s=seconds), name="with setup")
    try:
        pid = client.call_dag("with setup", [0]).result(WAIT_S)
        assert other().result(WAIT_S) == 1
        own.close()
        eventually(lambda: not replicas(group, "lambda"), "the program's other release ends")
        assert client.call_dag("with setup", [0]).result(WAIT_S) == pid
        assert client.call_dag("with setup", [3600], time_limit_s=1).exception(WAIT_S) is not None
        assert client.call_dag("with setup", [0], retries=1).result(WAIT_S) != pid
    finally:
        client.delete_dag("with setup")


@pytest.mark.nightly
def test_a_dag_with_a_name_is_replaced_only_when_its_new_function_has_loaded(
    client: Client, own: Client
) -> None:
    old, new = own.function(abs, setup=dict), own.function(max, setup=list)
    broken = own.function(min, setup=lambda: 1 / 0)
    own.dag(lambda x: [old(x)], name="replaced")
    try:
        with pytest.raises(ray_sched.NoResourcesError, match=r"the old DAG stays.*ZeroDivisionError"):
            own.dag(lambda x, y: [broken(x, y)], name="replaced")
        assert client.call_dag("replaced", [-1]).result(WAIT_S) == [1]
        assert own.dag(lambda x, y: [new(x, y)], name="replaced")(1, 2).result(WAIT_S) == [2]
        assert client.call_dag("replaced", [3, 4]).result(WAIT_S) == [4]
    finally:
        client.delete_dag("replaced")


@pytest.mark.nightly
def test_an_error_in_setup_is_the_error_of_its_calls(own: Client) -> None:
    def load() -> None:
        raise FileNotFoundError("no weights")

    for future in map(own.function(abs, setup=load), range(3)):
        with pytest.raises(FileNotFoundError, match="no weights"):
            future.result()


@pytest.mark.nightly
def test_async_functions_and_generators_have_a_setup_which_may_be_async(own: Client) -> None:
    words: list[str] = []

    async def load() -> None:
        words.extend(["a", "b"])

    async def count() -> int:
        return len(words)

    def tokens() -> Iterator[str]:
        yield from words

    assert own.function(count, setup=load)().result() == 2
    assert [*own.function(tokens, setup=load).stream()] == ["a", "b"]


@pytest.mark.nightly
def test_no_call_waits_for_a_load_after_a_kill_or_with_new_code(
    group: Group, client: Client, own: Client, tmp_path: Path
) -> None:
    gate = tmp_path / "may load"

    def register(version: int) -> Any:
        def load() -> None:
            (tmp_path / f"{version} {os.getpid()}").touch()
            while not gate.exists():
                time.sleep(0.01)

        return own.function(lambda: (version, os.getpid()), name="gated", setup=load, replicas=2)

    gate.touch()
    register(1)
    gated = client.function("gated").options(retries=1)
    try:
        eventually(lambda: replicas(group, "gated") == 2, "both replicas are ready")
        gate.unlink()
        os.kill(gated().result()[1], signal.SIGKILL)
        eventually(lambda: len([*tmp_path.glob("1 *")]) == 3, "a third process loads", 120)
        assert len({gated().result(WAIT_S) for _ in range(10)}) == 1
        gate.touch()
        eventually(lambda: replicas(group, "gated") == 2, "both replicas are ready again")
        gate.unlink()
        of_its_program = register(2)()
        eventually(lambda: [*tmp_path.glob("2 *")], "the new code loads")
        assert {gated().result(WAIT_S)[0] for _ in range(10)} == {1}
        assert not of_its_program.done()
        gate.touch()
        assert of_its_program.result(WAIT_S)[0] == 2
        eventually(lambda: gated().result(WAIT_S)[0] == 2, "the new code takes over")
    finally:
        gate.touch()
        client.function(abs, name="gated")


@pytest.mark.nightly
def test_requests_stay_with_the_old_version_if_the_setup_of_a_new_one_crashes(own: Client) -> None:
    old = own.function(os.getpid, name="crashing", setup=dict)().result(WAIT_S)
    try:
        new = own.function(lambda: "new", name="crashing", setup=lambda: os._exit(3))()
        with httpx.Client(base_url=URL, headers=HEADERS, timeout=WAIT_S) as http:
            answers = set()
            eventually(lambda: answers.add(http.post("/functions/crashing", json=[]).text) or new.done())
            assert answers | {http.post("/functions/crashing", json=[]).text} == {str(old)}
        with pytest.raises(ray_sched.NoResourcesError, match="its setup has killed 2 or more executors"):
            new.result()
    finally:
        own.remove("crashing")
