"""What exceeds a size limit is refused, and does not affect later calls. The limits are scaled down."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack

import numpy as np
import pytest

import ray_sched
from ray_sched.client.values import large_arguments
from ray_sched.wire.sizes import MAX_CONTROL_BYTES
from tests.actors.moved_bytes import Machine
from tests.waiting import WAIT_S

pytestmark = pytest.mark.slow

MESSAGE_BYTES = 1_000_000
VALUE_BYTES = 2 * MESSAGE_BYTES
MARGIN_BYTES = 5_000


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ray_sched.Client]:
    with ExitStack() as stack:
        stack.enter_context(pytest.MonkeyPatch.context()).setattr(
            large_arguments, "MAX_VALUE_BYTES", VALUE_BYTES
        )
        settings = {"scheduler.max_message_bytes": MESSAGE_BYTES}
        yield Machine(stack, tmp_path_factory.mktemp("group"), is_durable=True, **settings).client


def test_the_argument_of_a_job_must_fit_into_the_store(client: ray_sched.Client) -> None:
    length = client.function(len)
    above, below = (np.ones(VALUE_BYTES + margin, "u1") for margin in (MARGIN_BYTES, -MARGIN_BYTES))
    with pytest.raises(ray_sched.RefusedError, match=f"at most {VALUE_BYTES} bytes"):
        length.enqueue(above)
    assert length.enqueue(below).result(WAIT_S) == len(below)
    assert length(above).result(WAIT_S) == length.options(key="once")(above).result(WAIT_S) == len(above)


@pytest.mark.parametrize("is_job", [False, True], ids=["call", "job"])
@pytest.mark.parametrize("size", [MESSAGE_BYTES + MARGIN_BYTES, 2 * MESSAGE_BYTES + MARGIN_BYTES])
def test_small_arguments_must_fit_into_a_message(client: ray_sched.Client, size: int, is_job: bool) -> None:
    def count(size: int) -> int:
        arguments = [bytes(50_000)] * (size // 50_000) + [bytes(size % 50_000)]
        return (function.enqueue if is_job else function)(*arguments).result(WAIT_S)

    function = client.function(lambda *arguments: sum(map(len, arguments)))
    with pytest.raises(ray_sched.RefusedError, match=r"scheduler\.max_message_bytes"):
        count(size)
    assert count(MESSAGE_BYTES - MARGIN_BYTES) == MESSAGE_BYTES - MARGIN_BYTES


@pytest.mark.parametrize("size", [MAX_CONTROL_BYTES + 1, 2 * MAX_CONTROL_BYTES + 1])
def test_any_other_message_has_a_fixed_limit(client: ray_sched.Client, size: int) -> None:
    with pytest.raises(ray_sched.RefusedError, match=f"the limit is {MAX_CONTROL_BYTES}"):
        client.delete_dag("n" * size)
