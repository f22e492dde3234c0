"""Delivers the results of the Cloudburst protocol: to the store, to the caller, or to the next functions.

No scheduler owns such a call. So it is in a file until its result is stored or sent, and the next process
answers it with an error. Writes are asynchronous, and are repeated until the store answers.

A Cloudburst client also gets the result of a chain from here, although an Ingress owns that call.

A *trigger* is the message that passes a function's result to the next function of a DAG.
"""

from __future__ import annotations

import logging
import random
import time
from collections import deque
from collections.abc import Mapping
from concurrent.futures import FIRST_COMPLETED, Future, wait
from typing import Any, Final

from ray_sched.basics.sleeping import sleep
from ray_sched.core.calls.destination import Destination
from ray_sched.core.cloudburst.cloudburst_messages import CALL, SCHEDULE, TRIGGER, function_call
from ray_sched.core.runs.events import Fail, TriggerArrived
from ray_sched.core.runs.requests import CloudburstRequest, DagRequest, RunRequest, Sink
from ray_sched.errors import (
    BadMessageError,
    KvsError,
    NoResourcesError,
    RaySchedError,
    may_pass,
)
from ray_sched.executor.base import ExecutorBase
from ray_sched.executor.io.reports import Reports
from ray_sched.journal.record_file import PendingRecords
from ray_sched.kvs.fallback_error import fallback_error, is_fallback_error
from ray_sched.kvs.lattices import Lattice, MultiCausal, parse_lattice
from ray_sched.observe.logs import fields
from ray_sched.serialization.values import failure
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.ports import CONTINUATION, tcp

logger = logging.getLogger(__name__)

MAX_RETRIES: Final = 100_000
"""Failed writes that may wait to be repeated."""
BACKOFF_S: Final = 0.05
"""Backoff before the next result if too many writes have failed."""
MAX_WRITES: Final = 1000
"""Writes in flight or failed. The next one waits until one of them is done."""


class CloudburstAnswers:
    """Delivers results. Only the thread that holds the executor's lock may use it."""

    def __init__(self, base: ExecutorBase, reports: Reports, unfinished: PendingRecords[Destination]) -> None:
        self.lost = 0
        """Results that could be neither sent nor stored."""
        self._config = config = base.config
        self._kvs = base.kvs
        self._outbox = base.outbox
        self._reports = reports
        self._journal = unfinished
        self._history = base.history
        self._place = base.place
        self._is_of_program = bool(base.key)
        """If so, the next function may belong to another process of this executor."""
        self._arrive = base.events.add
        self._write_timeout_s = config.kvs.timeout_s * (config.constants.kvs_retries + 1)
        self._writes: set[Future[Any]] = set()
        self._retries: deque[tuple[Destination, str, Lattice, int, bool]] = deque()
        self._closing = False

    def end(self, request: CloudburstRequest, outcome: pb.Outcome) -> bool:
        """Deliver an outcome. Returns False if it is an invalid result."""
        if outcome.kind == pb.Outcome.INVALID:
            return False
        is_temporary = isinstance(request, DagRequest) and request.answer_to.key == request.id
        if isinstance(request, DagRequest) and outcome.kind == pb.Outcome.DONE:
            try:
                if self._pass_on(request, outcome.value):
                    self._journal.remove(request.entry)
                    return True
            except RaySchedError as error:
                outcome = pb.Outcome(value=failure(str(error)))
        self._deliver(request.answer_to, outcome, request.entry, is_temporary)
        return True

    def hand_back(self, request: CloudburstRequest, key: str) -> None:
        """Leave a call that has not started to the executor's process with this key."""
        if isinstance(request, DagRequest):
            triggers = [(TRIGGER, trigger.SerializeToString()) for trigger in request.triggers]
            messages = [(SCHEDULE, request.schedule.SerializeToString()), *triggers]
        else:
            messages = [(CALL, function_call(request.header, request.answer_to.key, request.raw_arguments))]
        self._history.request(request, "{} goes to the process of the program that has registered it")
        self._reports.misplaced(request.function, key, messages)
        self._journal.remove(request.entry)

    def store_result(self, request: RunRequest, value: bytes) -> None:
        """Store the result of a chain, and then end its run. If the write fails, the Ingress repeats it."""
        if len(self._writes) >= MAX_WRITES:
            self._reports.end(request, value)
            return

        def on_done(done: Future[None]) -> None:
            self._reports.end(request, pb.Outcome(value=value, is_stored=done.exception() is None))
            self._writes.discard(done)

        kvs, key = self._kvs, request.id
        self._reports.save_result(request, value)
        try:
            write = kvs.put_future(
                key, kvs.last_write(key, value), self._config.kvs.result_ttl_s, replaces=True
            )
        except KvsError:
            self._reports.end(request, value)
        else:
            self._writes.add(write)
            write.add_done_callback(on_done)

    def _pass_on(self, request: DagRequest, value: bytes) -> bool:
        """Send a result to the next functions or DAG. Returns False if there are none. Raises
        RaySchedError."""
        schedule = request.schedule
        if request.sinks:
            self._trigger(request, cb.Arguments.FromString(value))
            return True
        self._reports.dag_ended(schedule.dag.name, time.time() - schedule.start_time)
        continuation = schedule.continuation
        if not continuation.name:
            return False
        continuation.id, continuation.result = request.id, value
        message, limit = continuation.SerializeToString(), self._config.scheduler.max_message_bytes
        if len(message) > limit:
            raise BadMessageError(
                f"a continuation of {len(message)} bytes exceeds the limit of {limit} "
                "(scheduler.max_message_bytes); put large results into the key-value store"
            )
        self._history.request(request, "{} calls DAG {} with its result", continuation.name)
        self._outbox.send(tcp(random.choice(self._config.scheduler_ips), CONTINUATION), message)
        return True

    def _trigger(self, request: DagRequest, arguments: cb.Arguments) -> None:
        trigger = cb.DagTrigger(id=request.id, source=request.function, dependencies=arguments.dependencies)
        trigger.arguments.values.extend(arguments.values)
        for earlier in request.triggers if request.header.is_causal else ():
            for address, versions in earlier.version_locations.items():
                trigger.version_locations[address].keys.extend(versions.keys)
        addresses = [*map(self._address, request.sinks)]  # all, before any is sent
        for sink, address in zip(request.sinks, addresses, strict=True):
            trigger.target_function = sink.function
            if sink.place == self._place and (
                not self._is_of_program or sink.function in self._reports.functions
            ):
                self._arrive(TriggerArrived(cb.DagTrigger.FromString(trigger.SerializeToString())))
            else:
                self._outbox.send(address, trigger.SerializeToString())
        self._history.request(request, "{} triggers {}", ", ".join(sink.function for sink in request.sinks))

    def _address(self, sink: Sink) -> str:
        """Return where a function's trigger goes."""
        ip, _, tid = sink.place.rpartition(":")
        if not ip or not tid.isdecimal():
            raise BadMessageError(f"the schedule names no executor for function {sink.function!r}")
        layout = self._config.ports
        return tcp(ip, layout.port(layout.trigger, int(tid)))

    def _deliver(self, to: Destination, outcome: pb.Outcome, entry: int, temporary: bool = False) -> None:
        """Send or store a value. It is `temporary` if the caller named no key for it."""
        value = outcome.value
        try:
            if to.address:
                self._send(to, value, entry)
            elif outcome.lattice_type:
                self._put(to, to.key, parse_lattice(outcome.lattice_type, outcome.stored), entry, temporary)
            elif to.causal:
                self._put(to, to.key, MultiCausal({to.writer: 1}, {}, frozenset((value,))), entry, temporary)
            else:
                self._put(to, to.key, self._kvs.last_write(to.key, value), entry, temporary)
        except KvsError as error:  # for example, the key is too long
            self._lose(to, error)
            self._journal.remove(entry)

    def _send(self, to: Destination, value: bytes, entry: int) -> None:
        try:
            self._outbox.send(to.address, value)
        except (BadMessageError, NoResourcesError) as error:
            self._lose(to, error)
            self._store_fallback(to, failure(f"the result could not be sent: {error}"), entry)
        else:
            self._history.result(to, "result sent to {}", to.address)
            self._journal.remove(entry)

    def expired(self, fail: Fail) -> None:
        """Send an error for a function whose triggers did not all arrive.

        Unless it is the call's first function, another one may have answered the call. That answer is not
        overwritten, and no second one is sent.
        """
        to = Destination.of_error(fail.schedule)
        if fail.is_source and to.address:
            self._send(to, failure(fail.reason), fail.entry)
        else:
            self._store_fallback(to, failure(fail.reason), fail.entry)

    def executor_died(self, unfinished: Mapping[int, Destination], died: pb.Outcome) -> None:
        """Send this error for calls in the file, which this executor's process could not finish.

        The result may be stored nevertheless: by that process, or by another executor if the DAG has
        branches.
        """
        for entry, to in unfinished.items():
            self._history.result(to, "the previous process did not finish this call: {}", died.error)
            if to.address and not to.speculative:
                self._send(to, died.value, entry)
            else:
                self._store_fallback(to, died.value, entry)

    def _store_fallback(self, to: Destination, value: bytes, entry: int) -> None:
        """Store an error that does not replace a result."""
        try:
            self._put(to, to.key, fallback_error(to, value), entry, True)
        except KvsError as error:
            self._lose(to, error)
            self._journal.remove(entry)

    def finish_writes(self, timeout_s: float) -> None:
        """Stop repeating failed writes, and wait for those in flight."""
        self._closing = True
        self.await_writes(timeout_s)

    def await_writes(self, timeout_s: float) -> None:
        """Wait until all writes are done."""
        if self._writes:
            wait(self._writes.copy(), timeout_s)

    def _put(self, to: Destination, key: str, lattice: Lattice, entry: int, temporary: bool = False) -> None:
        ttl_s = self._config.kvs.result_ttl_s if temporary else 0
        write = self._kvs.put_future(key, lattice, ttl_s, replaces=not is_fallback_error(lattice))

        def on_done(done: Future[None]) -> None:
            self._writes.discard(done)
            failure = done.exception()
            if failure is None:
                self._history.result(to, "result stored at key {}", key)
                self._journal.remove(entry)
            elif self._closing:
                self._lose(to, failure)  # the entry stays open: the next process answers the call
            elif may_pass(failure):
                self._retries.append((to, key, lattice, entry, temporary))
            else:
                self._lose(to, failure)
                self._journal.remove(entry)

        self._writes.add(write)
        write.add_done_callback(on_done)
        if len(self._writes) + len(self._retries) > MAX_WRITES:
            self._wait_for_one()

    def _wait_for_one(self) -> None:
        writes = self._writes.copy()
        if writes:
            wait(writes, self._write_timeout_s, FIRST_COMPLETED)
        elif self._retries:
            sleep(BACKOFF_S)
        if len(self._retries) > MAX_RETRIES:
            to, *_ = self._retries.popleft()
            # The entry stays open: the next process answers the call.
            self._lose(to, NoResourcesError("too many results wait for the key-value store"))

    def retry(self) -> None:
        """Repeat failed writes."""
        for _ in range(len(self._retries)):
            if not self._retries:  # `_put` may give up the oldest ones
                return
            to, key, lattice, entry, temporary = self._retries.popleft()
            try:
                self._put(to, key, lattice, entry, temporary)
            except KvsError as error:
                self._lose(to, error)

    def _lose(self, to: Destination, error: BaseException) -> None:
        self.lost += 1
        self._history.result(to, "result lost: {}", type(error).__name__)
        logger.warning("a result is lost", extra=fields(id=to.call_id, why=str(error)))
