"""The items of a map wait on an executor as one block, and keep the guarantees of single runs."""

from __future__ import annotations

import pytest

from ray_sched.core.runs.run_block import RunBlock
from ray_sched.core.runs.run_queue import ExecutorQueue
from ray_sched.wire import calls_pb2 as pb
from tests.core.runs.processes import MISSED, Process, values_in

HEADER = pb.CallHeader(name="f", caller="c", reply_to="tcp://127.0.0.1:1", chunk_size=0).SerializeToString()


class Executor(Process):
    """Has a block with the runs 1 to 5, of which the first has started."""

    def __init__(self) -> None:
        super().__init__()
        self.outcomes.keeps_blocks = True
        self.queue = ExecutorQueue(
            max_functions=0,
            batch_size=1,
            schedule_timeout_s=1,
            trigger_timeout_s=1,
            depart_timeout_s=1,
            limit=1,
        )
        entries = self.run(1, 5, header=HEADER)
        assert [*map(type, {*entries})] == [RunBlock]
        for entry in entries:
            self.queue.ready.append(entry)
        (self.request,) = self.queue.next_work().requests
        assert self.outcomes.start(self.request)

    def move_on(self) -> bool:
        block = self.queue.next_block(self.request)
        if has_moved := self.outcomes.move_on(self.request, self.request.id.encode(), block):
            self.queue.ready.popleft()
        return has_moved


def test_one_request_serves_all_items() -> None:
    executor = Executor()
    assert all(executor.move_on() for _ in range(4))
    assert executor.queue.next_block(executor.request) is None and not executor.request.owner.blocks
    executor.outcomes.succeed(executor.request, b"id-5")
    assert values_in(executor.reports(), range(1, 6)) == {run: b"id-%d" % run for run in range(1, 6)}


@pytest.mark.parametrize("compacts", [False, True])
def test_after_a_death_only_the_running_item_has_started(compacts: bool) -> None:
    executor = Executor()
    assert executor.move_on() and executor.move_on()
    if compacts:
        executor.compact()
    successor = Process(executor)
    successor.run(6)  # a heartbeat
    values = values_in(successor.reports(), range(1, 6))
    assert values == {1: b"id-1", 2: b"id-2", 3: b"died", 4: MISSED, 5: MISSED}


def test_a_cancelled_item_becomes_a_request_of_its_own() -> None:
    executor = Executor()
    executor.outcomes.on_cancellation(pb.Cancellation(session=executor.session, run=3))
    assert executor.move_on() and not executor.move_on()
    assert executor.queue.next_alike(executor.request) is None
    requests = [executor.queue.next_work().requests[0] for _ in range(3)]
    assert [(each.id, each.is_cancelled) for each in requests] == [
        ("id-3", True), ("id-4", False), ("id-5", False),
    ]  # fmt: skip


def test_the_rest_of_a_block_goes_back() -> None:
    executor = Executor()
    assert executor.move_on() and executor.queue.queued == 3
    executor.outcomes.give_back(executor.queue.take_not_started())
    assert values_in(executor.reports(), range(1, 6)) == {1: b"id-1", 3: MISSED, 4: MISSED, 5: MISSED}


def test_no_item_starts_after_the_end_of_the_executor() -> None:
    executor = Executor()
    executor.outcomes.end_all(pb.Outcome(value=b"died"))
    assert not executor.move_on()
    assert executor.queue.next_work().requests[0].is_cancelled
