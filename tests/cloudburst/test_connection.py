"""Programs for Cloudburst's client, with only the import changed."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from ray_sched import cloudburst
from ray_sched.cloudburst import CloudburstConnection, CloudburstReference
from ray_sched.config import Config
from ray_sched.executor.executor_server import ExecutorServer
from tests.actors.in_process import group
from tests.addresses import module_address
from tests.waiting import WAIT_S, eventually

HOST = module_address(__name__)


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    folder = tmp_path_factory.mktemp("group")
    config = Config(host=HOST).replace(**{"executor.count": 0, "executor.runtime_dir": str(folder)})
    with ExitStack() as stack:
        stack.enter_context(group(config))
        for tid in range(2):
            executor = ExecutorServer(config, tid)
            executor.start()
            stack.callback(executor.stop)
        yield


@pytest.fixture
def cloud(running: None) -> Iterator[Any]:
    with closing(CloudburstConnection(HOST, HOST, local=True)) as connection:
        connection.response_timeout_s = WAIT_S
        connection.register(lambda library, x: x + 1, "increase")
        connection.register(lambda library, x: x * x, "square")
        yield connection


def test_functions_are_registered_found_and_called(cloud: Any, capsys: pytest.CaptureFixture[str]) -> None:
    increase, square = cloud.get_function("increase"), cloud.get_function("square")
    assert (increase.get_name(), cloud.get_function("incr")) == ("increase", None)
    assert square(increase(2)).get() == 9
    future = square(4)
    assert future.get() == cloud.get_object(future.obj_id) == 16
    assert cloud.list("squ") is None and capsys.readouterr().out == "square\n"
    text, _ = square("text").get()
    assert text.startswith("ERROR")


def test_dags_have_the_original_return_values(cloud: Any) -> None:
    dag = "both", ["increase", "square"], [("increase", "square")]
    assert cloud.register_dag(*dag) == (True, 0)
    assert cloud.register_dag(*dag) == (False, cloudburst.DAG_ALREADY_EXISTS)
    assert cloud.call_dag("both", {"increase": [1]}).get() == 4
    assert cloud.call_dag("both", {"increase": 2}, True) == 9
    assert cloud.call_dag("both", {"increase": [3]}, output_key="out").get() == cloud.get_object("out") == 16
    assert cloud.call_dag("both", {"increase": [3]}, False, cloudburst.MULTI, "causal", "me").get() == [16]
    later = cloud.call_dag("both", {"increase": [4]}, False, cloudburst.MULTI, "causal", "me")
    eventually(lambda: later.get() == [25], "the same client's next write has replaced the value")
    then = cloud.call_dag("both", {}, True, dry_run=True)
    assert cloud.call_dag("both", {"increase": [1]}, True, continuation=then) == 25
    with pytest.raises(RuntimeError, match="same direct_response"):
        cloud.call_dag("both", {"increase": [1]}, continuation=then)
    assert cloud.delete_dag("both") == (True, 0)
    success, error = cloud.delete_dag("both")
    assert (success, cloudburst.CloudburstError.Name(error)) == (False, "NO_SUCH_DAG")
    with pytest.raises(RuntimeError, match=f"^{cloudburst.NO_SUCH_DAG}$"):
        cloud.call_dag("both", {})
    with pytest.raises(RuntimeError, match="'missing' is not registered"):
        cloud.register_dag("other", ["missing"], [])


def test_a_dag_takes_batching_and_multiexec_functions(cloud: Any) -> None:
    cloud.register(lambda library, xs: [-x for x in xs], "negate")
    cloud.register(lambda library, x: x if x > 0 else None, "positive")
    links = [("negate", "positive"), ("square", "positive")]
    assert cloud.register_dag("any", ["negate", "square", ("positive", [None])], links, [], ["negate"])[0]
    assert cloud.call_dag("any", {"negate": [1], "square": [3]}).get() == 9


def test_a_late_direct_response_does_not_answer_the_next_call(cloud: Any, tmp_path: Path) -> None:
    def wait(library: Any, gate: Path, x: int) -> int:
        while not gate.exists():
            time.sleep(0.01)
        return x

    cloud.register(wait, "wait")
    cloud.register_dag("wait", ["wait"], [])
    cloud.response_timeout_s = 0.01
    assert cloud.call_dag("wait", {"wait": [tmp_path / "gate", 1]}, True) is None
    (tmp_path / "gate").touch()
    cloud.response_timeout_s = WAIT_S
    assert cloud.call_dag("wait", {"wait": [tmp_path / "gate", 2]}, True) == 2


def test_objects_are_stored_as_cloudburst_clients_store_them(cloud: Any) -> None:
    assert cloud.put_object("array", np.arange(3)) == {"array": True}
    assert cloud.get_function("square")(CloudburstReference("array", True)).get().tolist() == [0, 1, 4]
    for members in {1, 2}, {3}:
        cloud.put_object("set", members)
    assert sorted(cloud.get_object("set")) == [1, 2, 3]
    with pytest.raises(ValueError, match="has no key 'nothing'"):
        cloud.get_object("nothing")


def test_its_functions_keep_state_as_cloudburst_ones_do(cloud: Any) -> None:
    seen: list[int] = []
    cloud.register(lambda library: seen.append(1) or len(seen), "count")
    cloud.register_dag("count", ["count"], [])
    futures = [cloud.call_dag("count", {}) for _ in range(20)]
    assert [future.get() for future in futures] == [*range(1, 21)]


def test_a_program_needs_neither_ray_nor_the_original_packages_and_ends_without_close(running: None) -> None:
    program = f"""
import sys
from ray_sched.cloudburst import CloudburstConnection
future = CloudburstConnection({HOST!r}, {HOST!r}).register(lambda library, x: -x, "minus")(1)
print(future.get(), {{"ray", "anna", "cloudburst.client"}} & {{*sys.modules}})
"""
    ran = subprocess.run(
        [sys.executable, "-c", program], check=True, capture_output=True, text=True, timeout=WAIT_S
    )
    assert (ran.stdout, ran.stderr) == ("-1 set()\n", "")
