"""Leaves a client's calls to the scheduler, at `close` or at the end of the program."""

from __future__ import annotations

import contextlib
import functools
import math
import os
import time
import warnings
import weakref
from collections.abc import Callable, Iterable
from typing import Final

from ray_sched.basics.sleeping import sleep
from ray_sched.client.calls.channel import Channel
from ray_sched.client.calls.pending_call import (
    BACKOFF,
    NEW,
    SENT,
    WAITING,
    PendingCall,
    SentArguments,
)
from ray_sched.client.transport.presence import at_exit, cancel_at_exit, ends_normally
from ray_sched.client.values.large_arguments import LargeArguments
from ray_sched.core.calls.call import header_of
from ray_sched.errors import BadMessageError, NotRunningError, RaySchedError, TimedOutError
from ray_sched.kvs.exchange import SLOWEST_BYTES_PER_S

POLL_S: Final = 0.05
FOR_EVER_S: Final = 1e9
TOO_LATE: Final = "the program is exiting, so its new calls may be lost unless it waits for their results"
UNACCEPTED: Final = (
    "the program is exiting, but the group has not accepted all its calls, so they may never run"
)


class ClientShutdown:
    """Hands calls over to the scheduler. `before_exit` runs at a normal exit, and may still make calls."""

    def __init__(
        self, channel: Channel, large_arguments: LargeArguments, before_exit: Callable[[], None]
    ) -> None:
        self.is_planned = False
        self.has_left = False
        """Whether the program is exiting. Nothing would then wait for a further call to be accepted."""
        self._connection = channel.connection
        self._table = channel.table
        self._channel = channel
        self._large_arguments = large_arguments
        self._before_exit = before_exit
        self.of_client: Callable[[], list[ClientShutdown]] = lambda: [self]
        """Returns the objects of all sessions of the client. They leave together, because calls may move."""
        _of_process(os.getpid()).add(self)

    def plan(self) -> None:
        """Prepare for the end of the program, before its first call."""
        self.is_planned = True
        self._channel.keep_in_touch()  # it says goodbye at the exit, which has to come last
        at_exit(self._on_exit)
        if self.has_left:
            warnings.warn(TOO_LATE, RuntimeWarning, stacklevel=1)

    def close(self) -> None:
        """Leave now, instead of at the end of the program."""
        self.close_streams()
        self.leave(waits_for_capacity=False)
        cancel_at_exit(self._on_exit)

    def close_streams(self) -> None:
        for call in [*self._table.unfinished.values()]:
            if call.items is not None:
                call.items.close()

    def _on_exit(self) -> None:
        unanswered: list[BaseException] = []
        first = self.of_client()
        for each in first:
            each._table.on_failure = functools.partial(_note_unanswered, unanswered)
        if ends_normally() and not all(each._connection.is_closed for each in first):
            self._before_exit()
            self._leave_all_calls()
        else:
            for each in first:
                each.leave(waits_for_capacity=True)
        for each in self.of_client():
            each._large_arguments.close()  # a transfer that is still under way would read freed memory
            if each not in first:  # it is too late for an exit handler of its own
                each._channel.say_goodbye()
        self.has_left, self.is_planned = True, False
        if unanswered:
            warnings.warn(f"{UNACCEPTED}: {unanswered[0]}", RuntimeWarning, stacklevel=1)

    def _leave_all_calls(self) -> None:
        """Leave in rounds: a scheduler may refuse a call, which then waits here or in another session."""
        sessions: list[ClientShutdown] = []
        while sessions != self.of_client() or any(each._has_unaccepted for each in sessions):
            sessions = self.of_client()
            for each in sessions:
                each.close_streams()
                each._wait_for_unsent()
                each.leave(waits_for_capacity=True)

    def _wait_for_unsent(self) -> None:
        """Wait until the calls are sent that wait here for their inputs."""
        for call in [*self._table.unfinished.values()]:
            while call.state in (NEW, WAITING) and not call.future.done(POLL_S):
                pass

    @property
    def _has_unaccepted(self) -> bool:
        calls = () if self._connection.is_closed else [*self._table.unfinished.values()]
        return any(not call.is_accepted and not call.future.has_ended() for call in calls)

    def leave(self, *, waits_for_capacity: bool) -> None:
        """Return when the scheduler has accepted all calls, and none of them needs a file of this program."""
        self._channel.batches.send()
        with_files = self._replace_files()
        self._wait_until_accepted(
            (self._table.unfinished if waits_for_capacity else self._table.sent).values()
        )
        for large in with_files:
            if (call := self._table.sent.get(large.id)) is not None:
                reading_s = large.timeout_s + large.size / SLOWEST_BYTES_PER_S
                call.future.done(FOR_EVER_S if waits_for_capacity else reading_s)

    def _replace_files(self) -> list[SentArguments]:
        """Move the arguments in files to the store, or into messages. Return those that are too large."""
        with_files: list[SentArguments] = []

        def replace(large: SentArguments) -> None:
            self._large_arguments.replace(large, lambda refusal: with_files.append(large), to_store=True)
            self._channel.answers.confirm(large.timeout_s + len(large.message) / SLOWEST_BYTES_PER_S)

        for large in self._large_arguments.leave([*self._table.sent.values()]):
            with contextlib.suppress(RaySchedError, OSError):
                try:
                    replace(large)
                except BadMessageError:
                    with_files.append(large)
        return with_files

    def flush_dag(self, name: str, timeout_s: float) -> None:
        """Wait until the scheduler has accepted or refused the sent calls of a DAG, or for `timeout_s`."""
        self._channel.batches.send()
        unfinished = [*self._table.unfinished.values()]
        calls = [call for call in unfinished if name in dict(header_of(call.header).dags)]
        self._wait_until_accepted(calls, time.monotonic() + timeout_s)

    def _wait_until_accepted(self, calls: Iterable[PendingCall], deadline: float = math.inf) -> None:
        while unaccepted := [call for call in [*calls] if _awaits_acceptance(call)]:
            if (
                self._connection.is_closed
                or self._connection.is_in_callback()
                or time.monotonic() >= deadline
            ):
                break
            size = sum(len(call.sent_arguments) for call in unaccepted)
            wait_s = unaccepted[0].timeout_s + size / SLOWEST_BYTES_PER_S
            self._channel.answers.confirm(min(wait_s, max(0.0, deadline - time.monotonic())))
            if not all(call.is_accepted or call.future.has_ended() for call in unaccepted):
                sleep(POLL_S)


def _note_unanswered(errors: list[BaseException], call: PendingCall, error: BaseException) -> None:
    """Collect the error of a call without a reply. The program is exiting, and will not read its future."""
    if call.is_own and not call.is_accepted and isinstance(error, (TimedOutError, NotRunningError)):
        errors.append(error)


def _awaits_acceptance(call: PendingCall) -> bool:
    return call.state in (SENT, BACKOFF) and not call.future.has_ended()


@functools.cache
def _of_process(pid: int) -> weakref.WeakSet[ClientShutdown]:
    """Return the set of a process's `ClientShutdown` objects. An exit handler sets `has_left` on all."""
    found = weakref.WeakSet[ClientShutdown]()

    def leave_all() -> None:
        for each in [*found]:
            each.has_left = True

    at_exit(leave_all)
    return found
