"""A group starts with the store of each release, and runs what it has. See `scripts/store/fill.py`.

The stores have bytecode of Python 3.11. With that Python, all of it runs. With another one, the code of
modules runs, and the jobs of the script wait.
"""

from __future__ import annotations

import os
import re
import sys
import urllib.error
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest

import ray_sched
from ray_sched.client.client import Client
from ray_sched.errors import OtherPythonError
from tests.addresses import reserved
from tests.apps.shop import RunningGroup, running_group
from tests.commands import run
from tests.released.old_stores import (
    BOTH_PYTHONS,
    IS_THEIR_PYTHON,
    VERSIONS,
    changes_python,
    unpack,
    wait_until_held,
)
from tests.released.write_store import host_of
from tests.waiting import WAIT_S, eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

LARGE = b"ab" * (1 << 20)
EDITION = "edition 2", "2"
runs_bytecode = pytest.mark.skipif(
    not IS_THEIR_PYTHON, reason="the stores have bytecode of 3.11: run `make test-stores`"
)
# `make test-stores` runs all tests of each store. With another Python, CI opens only the latest.
CASES = [
    pytest.param(each, marks=() if IS_THEIR_PYTHON or each == VERSIONS[-1] else pytest.mark.nightly)
    for each in VERSIONS
]


class Opened(NamedTuple):
    minor: int
    group: RunningGroup
    client: Client
    ids: dict[str, str]
    folder: Path

    def since(self, minor: int) -> Client:
        """Return the client, or skip a test of what the store's release did not have."""
        if self.minor < minor:
            pytest.skip(f"new in 0.{minor}")
        return self.client

    def result(self, name: str) -> Any:
        return self.client.future(self.ids[name]).result(WAIT_S)


@pytest.fixture(scope="module", params=CASES)
def old(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Opened]:
    folder, host = tmp_path_factory.mktemp("old"), host_of(request.param)
    unpack(request.param, folder)
    with reserved(host), pytest.MonkeyPatch.context() as patch:
        patch.setenv("SHOP_DATABASE", str(folder / "django.db"))
        with running_group(host, folder) as group, ray_sched.connect(host, timeout_s=WAIT_S) as client:
            yield Opened(int(request.param.split(".")[1]), group, client, client.get("ids"), folder)


def test_values(old: Opened) -> None:
    client = old.client
    assert client.get("plain") == {"text": "hello", "numbers": [1, 2.5, None], "bytes": b"\0"}
    assert client.get("large") == client.get("large-output") == LARGE
    assert client.get("small-output") == b"abab"
    assert client.get("array").tolist() == [[0, 1, 2], [3, 4, 5]]
    assert np.array_equal(client.get("large-array"), np.ones(1 << 18))
    assert [reference.key for reference in client.get("reference")] == ["plain"]
    with pytest.raises(ray_sched.KeyMissingError):
        client.get("deleted")
    assert client.counter("hits").value == 70_000
    assert client.set("tags").value == {"old", (1, 2)}
    error = client.get("error")
    assert isinstance(error, KeyError) and isinstance(error, ray_sched.ExecutionError)
    assert error.args == ("tea",)


def test_a_dictionary(old: Opened) -> None:
    cart = old.client.dict("cart")
    entries = {"apples": "apples", 7: "7", 2: "2.0", 1: "True", 0.5: "0.5", (3, "x"): "(3.0, 'x')"}
    entries |= {9: "9.0", "figs": "figs"}
    assert cart.value == entries
    assert (cart[2], cart[1.0], cart[3.0, "x"], cart[9]) == ("2.0", "True", "(3.0, 'x')", "9.0")
    cart[2] = "new"
    del cart[1]
    assert cart[2.0] == "new" and True not in cart and 4 not in cart


@runs_bytecode
def test_functions(old: Opened) -> None:
    results = {
        "classes": (True, True, 101, 101),
        "closure": 42,
        "method": 102,
        "module": 15,
        "variables": (1 << 20, 1 << 18),
        "client": 1024,
        "options": 9,
        "private": 4,
        "nested-dag": 116,
        "state": (70_000, True),
        "library": ("hello", "hello"),
    }
    if old.minor >= 2:
        results["generator"] = [1]
    if old.minor >= 3:
        results["declared"] = 101
    if old.minor >= 8:
        results |= {"reducers": 20, "generic model": 42, "nonlocal": 4, "common object": True}
    assert {name: old.client.function(name)().result(WAIT_S) for name in results} == results
    if old.minor == 2:
        assert ray_sched.RemoteFunction(old.client, old.client.get("template"))([7], 6).result(WAIT_S) == 42


@runs_bytecode
def test_dags(old: Opened) -> None:
    assert old.client.call_dag("branches", [3]).result(WAIT_S) == 116
    assert old.client.call_dag("chain", {"increase": [2]}).result(WAIT_S) == b"ababab"
    with pytest.raises(ray_sched.NoSuchDagError):
        old.client.call_dag("deleted-dag", {"increase": [2]}).result(WAIT_S)


@runs_bytecode
def test_stored_objects_work_in_a_program(old: Opened) -> None:
    assert (old.client.get("point").shifted(), old.client.get("price").cents) == (101, 250)
    function, dag, counter = old.client.get("objects")
    try:
        assert function(4).result(WAIT_S) == 16
        assert (function._options.retries, function._options.retry_on) == (2, (KeyError,))
        assert dag(3).result(WAIT_S) == 116
        assert counter.value == 70_000
    finally:
        for client in {function._client, dag._client} - {old.client}:
            client.close()


def test_idempotency_keys(old: Opened) -> None:
    client = old.since(2)
    assert client.future("order-17").result(WAIT_S) == 16
    with pytest.raises(KeyError, match="tea"):
        client.future("order-18").result(WAIT_S)
    if old.minor >= 3:
        assert client.function("square").options(key="invoice").enqueue(5).id == old.ids["done"]


def test_finished_jobs(old: Opened) -> None:
    client = old.since(3)
    assert old.result("done") == 25
    assert old.result("done large") == old.result("done at a key") == client.get("job-output") == LARGE
    assert [job.id for job in client.jobs(state="cancelled")] == [old.ids["cancelled"]]


@runs_bytecode
def test_a_result_has_the_class_of_its_script(old: Opened) -> None:
    old.since(3)
    assert old.result("done with a class").shifted() == 103


def test_the_errors_of_failed_jobs_keep_their_classes(old: Opened) -> None:
    old.since(3)
    with pytest.raises(ValueError, match="no order") as raised:
        old.result("failed with a cause")
    assert isinstance(raised.value.args[1], KeyError)
    with pytest.raises(ray_sched.InvalidArgumentError if old.minor >= 5 else ray_sched.BadMessageError):
        old.result("failed with our error")


@runs_bytecode
def test_a_failed_job_is_found_and_retried(old: Opened) -> None:
    client = old.since(3)
    [job] = client.jobs(state="failed", search="OutOfStock")
    assert (job.id, job.attempts, job.prints) == (old.ids["failed"], 2, ("[needs_repair] checking",))
    with pytest.raises(Exception, match="tea") as raised:
        old.result("failed")
    assert "OutOfStockError" in [kind.__name__ for kind in raised.type.__mro__]
    client.put("repaired", True)
    assert client.retry(job.id).result(WAIT_S) == 104
    assert client.run_now(old.ids["backoff"]).result(WAIT_S) == 107
    assert {job.id: job.attempts for job in client.jobs(state="done")}[old.ids["backoff"]] == 2


@runs_bytecode
def test_waiting_jobs_run_when_their_limit_is_raised(old: Opened) -> None:
    client = old.since(3)
    results = {
        "named": 36,
        "for a waiting job": 36**2,
        "for a large result": 1 << 20,
        "for a result at a key": 1 << 20,
        "classes": (True, True, 101, 101),
        "function as argument": 102,
        **{f"closure {factor}": 2 * factor for factor in range(3)},
        "module": 15,
        "declared": 6,
        "variables": (1 << 20, 1 << 18),
        "large arguments": (len(LARGE) + 1, 1 << 19),
        "shared": 6,
        "reference": len(LARGE),
        "setup": 2,
        "private setup": 3,
        "app": EDITION,
        "dag": 16,
    }
    if old.minor >= 4:
        results["deleted dag"] = 81
    waiting = {job.id for job in client.jobs(state="waiting")}
    assert {old.ids[f"waiting {name}"] for name in results} <= waiting
    client.limit("gate", concurrency=100)
    assert {name: old.result(f"waiting {name}") for name in results} == results
    handled = client.submit(str, ray_sched.CloudburstReference("handled"))
    assert handled.result(WAIT_S) == old.ids["doomed"]


@runs_bytecode
def test_delays_schedules_limits_and_pauses(old: Opened) -> None:
    client = old.since(3)
    assert client.run_now(old.ids["delayed"]).result(WAIT_S) == (True, True, 105, 101)
    schedules = {each.name: (each.cron, each.timezone) for each in client.schedules()}
    if old.minor >= 8:
        assert schedules.pop("shop.tasks.clean_up") == ("0 4 29 2 *", "UTC")
        assert client.run_now(schedule="shop.tasks.clean_up").result(WAIT_S) == "2"
    assert schedules == {"script": ("0 0 29 2 *", "UTC"), "app": ("30 2 29 2 *", "Europe/Berlin")}
    assert client.run_now(schedule="script").result(WAIT_S) == (True, True, 106, 101)
    assert client.run_now(schedule="app").result(WAIT_S) == EDITION
    assert client.function("predict").options(limit="payments")("good").result(WAIT_S) == 2
    if old.minor >= 5:
        assert [*client.pauses()] == ["lengths"]
        client.resume("lengths")
    assert client.function("lengths")("tea").result(WAIT_S) == 3


@changes_python
def test_up_names_both_pythons(old: Opened) -> None:
    [warning] = [line for line in old.group.lines if line.startswith("ray-sched: warning")]
    assert re.search(BOTH_PYTHONS, warning)


@changes_python
def test_a_reader_of_bytecode_gets_an_error(old: Opened) -> None:
    with pytest.raises(OtherPythonError, match=BOTH_PYTHONS):
        old.client.get("point")
    for name in "classes", "closure", "method", "module", "nested-dag":
        with pytest.raises(OtherPythonError, match=BOTH_PYTHONS):
            old.client.function(name)().result(WAIT_S)
    with pytest.raises(ray_sched.RaySchedError, match=BOTH_PYTHONS):
        old.client.call_dag("branches", [3]).result(WAIT_S)


@changes_python
def test_a_value_loads_from_the_source_of_its_module(old: Opened, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(OtherPythonError, match=BOTH_PYTHONS):
        old.client.get("price")
    monkeypatch.syspath_prepend(Path(__file__).with_name("scripts") / "store")
    try:
        assert old.client.get("price") == sys.modules["helpers"].Price(250)
    finally:
        sys.modules.pop("helpers", None)


@changes_python
def test_jobs_of_modules_run_and_those_of_the_script_wait(old: Opened) -> None:
    client = old.since(3)
    client.limit("gate", concurrency=100)
    results = {"module": 15, "declared": 6, "shared": 6, "reference": len(LARGE), "app": EDITION}
    assert {name: old.result(f"waiting {name}") for name in results} == results
    client.run_now(old.ids["backoff"])
    of_script = ["named", "classes", "function as argument", "closure 2", "variables", "large arguments"]
    of_script += ["for a large result", "setup", "private setup", "dag"]
    for id in old.ids["backoff"], old.ids["doomed"], *[old.ids[f"waiting {name}"] for name in of_script]:
        wait_until_held(old.group, id)
    assert re.search(BOTH_PYTHONS, run("why", old.ids["waiting named"]).stdout)
    assert {job.id for job in client.jobs(state="failed")} == {
        id for name, id in old.ids.items() if name.startswith("failed")
    }
    assert {job.id: job.attempts for job in client.jobs(state="waiting")}[old.ids["waiting named"]] == 0

    client.function(lambda x: x * x, name="square")
    assert (old.result("waiting named"), old.result("waiting for a waiting job")) == (36, 36**2)
    client.function(lambda word: len(word), name="predict", setup=os.getpid)  # noqa: PLW0108
    assert old.result("waiting setup") == 4


def test_a_call_token(old: Opened) -> None:
    token = old.since(3).get("token")
    assert old.group.http("/functions/shop.tasks.edition", [], token) == [*EDITION]
    with pytest.raises(urllib.error.HTTPError, match="403") as raised:
        old.group.http("/functions/square", [2], token)
    raised.value.close()


def test_django_tasks_and_the_rows_of_the_outbox(old: Opened) -> None:
    client = old.since(3)
    tasks = [line.split() for line in (old.folder / "tasks.txt").read_text().splitlines()]
    assert len(tasks) == (2 if old.minor >= 4 else 1)
    eventually(lambda: {id for ids in tasks for id in ids} <= {job.id for job in client.jobs()})
    for now, later in tasks:
        assert client.future(now).result(WAIT_S) == "now 17"
        assert client.run_now(later).result(WAIT_S) == "later 18"


def test_the_app_is_rolled_back(old: Opened) -> None:
    """This test is the last one, because the others expect the second release."""
    client = old.since(3)
    edition = client.function("shop.tasks.edition")
    assert edition().result(WAIT_S) == EDITION
    assert client.rollback("shop").copy_of == 1
    assert edition().result(WAIT_S) == ("edition 1", "1")
