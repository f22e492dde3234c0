"""Maps for the simulation of faults: a program sends calls as a block, with the real `PendingBlock`."""

from __future__ import annotations

from typing import Any

from ray_sched.client.calls.pending_block import PendingBlock
from ray_sched.client.calls.pending_call import PendingCall
from ray_sched.client.future import Future as RealFuture
from ray_sched.wire import blocks
from ray_sched.wire import calls_pb2 as pb
from tests.faults.simulated_programs import TIMEOUT_S, Future, Program, arguments_of, check_answer
from tests.faults.simulated_world import Work, require


class Block(PendingBlock):
    """An item that becomes a call of its own gets a future that checks its end."""

    def __init__(self, program: Program, works: list[Work], chunk_size: int) -> None:
        self.program, self.works = program, works
        root, first = f"{program.id}-{next(program._numbers)}", works[0]
        header = pb.CallHeader(
            name=first.name, options=first.options.message(), caller=program.id, reply_to=program.reply_to,
            chunk_size=chunk_size, caller_reports=True,
        )  # fmt: skip
        items = [arguments_of(work, False).SerializeToString() for work in works]
        super().__init__(
            RealFuture(first.name, root, None, ""), header.SerializeToString(), items, TIMEOUT_S, None,
            program.calls.table,
        )  # fmt: skip
        self.options = first.options
        program.world.named.update(
            zip(blocks.ids_from(blocks.item_id(root, 0), len(works)), works, strict=True)
        )
        program.blocks.append(self)
        self.future.add_done_callback(lambda _: self._check())

    def future_of(self, position: int) -> Any:
        return Future(self.program, self.works[position], blocks.item_id(self.future.id, position), True)

    def as_call(self, position: int) -> PendingCall | None:
        call: Any = super().as_call(position)
        if call is not None:
            self.program.world.seen["an item becomes a call of its own"] += 1
            call.future.call = call
            self.program.futures.append(call.future)
        return call

    def take(self, first: int, answer: bytes) -> list[tuple[str, bytes]]:
        self.program.world.seen["an answer has several items"] += blocks.is_block(answer)
        return super().take(first, answer)

    def _check(self) -> None:
        if self.future.exception() is not None:
            require(self.program.was_taken_for_dead, "an accepted call gets its answer", self.works)
            return
        for work, outcome in zip(self.works, self.outcomes, strict=True):
            if isinstance(outcome, bytes):
                check_answer(work, outcome)
            else:
                require(outcome is not None and outcome.has_ended(), "a block ends after its items", work)


def send_block(
    program: Program, works: list[Work], chunk_size: int, cancel: tuple[float, int, Any] | None
) -> None:
    """`cancel`: after what time, which item or -1 for all, and with which scope."""
    if program.is_leaving:
        return
    block = Block(program, works, chunk_size)
    program.calls.table.unfinished[block.future] = block
    program.calls.sender.send_block(block)
    if cancel is not None:
        delay_s, position, scope = cancel
        for work in works if position < 0 else [works[position]]:
            work.may_be_cancelled = True
        name = block.future.id if position < 0 else blocks.item_id(block.future.id, position)
        program.after(delay_s, program.calls.channel.cancel, [name], scope, TIMEOUT_S)
