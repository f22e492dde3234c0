"""What surrounds a job, from the client to the executor and back. The whole group is in this process."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest

import ray_sched
from tests.control.neighbours import Neighbours
from tests.waiting import WAIT_S, eventually

pytestmark = pytest.mark.filterwarnings("ignore:.*kvs-path")


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    with ExitStack() as stack:
        neighbours = Neighbours(stack, tmp_path_factory.mktemp("group"))
        neighbours.our_executor()
        yield neighbours.client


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
