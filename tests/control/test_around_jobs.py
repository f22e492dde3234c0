"""What surrounds a job, from the client to the executor and back. The whole group is in this process."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing
from typing import Any

import pytest

import ray_sched
from ray_sched.cluster import names
from ray_sched.config import Config
from ray_sched.executor.executor_server import ExecutorServer
from tests.control.in_process import group
from tests.control.neighbours import HOST
from tests.waiting import WAIT_S, eventually

pytestmark = pytest.mark.filterwarnings("ignore:.*kvs-path")


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    folder = tmp_path_factory.mktemp("group")
    config = Config(host=HOST).replace(**{"executor.count": 0, "executor.runtime_dir": str(folder)})
    with ExitStack() as stack:
        policy = stack.enter_context(group(config))[names.POLICY]
        executor = ExecutorServer(config, 0)
        executor.start()
        stack.callback(executor.stop)
        eventually(lambda: not policy.unknown([(HOST, 0)]), "the group knows its executor")
        yield stack.enter_context(closing(ray_sched.connect(HOST)))


def ask_again(after_s: float | None) -> None:
    raise ray_sched.Retry("busy", after_s=after_s)


def test_a_function_chooses_its_pause_whatever_retry_on_says(client: Any) -> None:
    job = client.function(ask_again).options(retries=1, retry_on=KeyError).enqueue(7200)

    def paused() -> list[ray_sched.Job]:
        return [each for each in client.jobs(state="waiting") if each.id == job.id and each.attempts]

    eventually(paused, "the first attempt has failed")
    [listed] = paused()
    assert listed.error == "Retry: busy"
    assert (listed.due_at - listed.started_at).total_seconds() == pytest.approx(7200, abs=WAIT_S)
    assert client.cancel(job.id)


def test_retry_is_the_error_when_no_retries_are_left(client: Any) -> None:
    with pytest.raises(ray_sched.Retry, match="busy") as raised:
        client.function(ask_again).options(retries=2, retry_delay_s=0)(None).result(WAIT_S)
    assert raised.value.after_s is None
    with pytest.raises(ray_sched.BadMessageError, match="after_s = '5' is not allowed"):
        ray_sched.Retry(after_s="5")  # type: ignore[arg-type]
