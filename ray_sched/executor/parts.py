"""Creates the parts of an executor, which its threads share."""

from __future__ import annotations

import random
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from ray_sched.config import Config
from ray_sched.core.calls.destination import Destination
from ray_sched.core.calls.programs import CancelledCalls
from ray_sched.core.calls.unreceived_calls import can_be_returned, unreceived
from ray_sched.core.executing.events import (
    CallArrived,
    Event,
    KeysExist,
    PinArrived,
    ScheduleArrived,
    TriggerArrived,
)
from ray_sched.core.executing.load import ExecutorLoad
from ray_sched.core.executing.run_log import NOT_STARTED
from ray_sched.core.executing.run_queue import ExecutorQueue, Key
from ray_sched.errors import FunctionNotFoundError, RaySchedError
from ray_sched.executor.code.loaded_functions import PREFIX, Functions
from ray_sched.executor.code.program_modules import LoadedPrograms
from ray_sched.executor.io import held_results, received_numbers
from ray_sched.executor.io.answers import Answers
from ray_sched.executor.io.outbox import Outbox
from ray_sched.executor.io.prints import Prints
from ray_sched.executor.io.receiver import Receiver
from ray_sched.executor.io.reports import Reports
from ray_sched.executor.process import memory_guard, previous_process
from ray_sched.executor.run.async_calls import AsyncCalls
from ray_sched.executor.run.call_history import History
from ray_sched.executor.run.generators import Generators
from ray_sched.executor.run.missing_keys import MissingKeys
from ray_sched.executor.run.runner import Runner
from ray_sched.executor.state.user_library import OriginalLibrary, UserLibrary
from ray_sched.executor.state.value_cache import ValueCache
from ray_sched.journal.record_file import PendingRecords
from ray_sched.journal.runtime_folder import runtime_file, runtime_folder
from ray_sched.kvs.change_counters import ChangeCounters
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.objects import payload_of
from ray_sched.runtime import nesting
from ray_sched.serialization.values import failure
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import parse
from ray_sched.wire.curve import Authenticator, Keys
from ray_sched.wire.sockets import make_room, new_context

MAX_WAITING: Final = 100_000
"""Schedules, and triggers, that may wait for each other."""
MAX_USER_MESSAGES: Final = 10_000
"""User messages that may wait to be received. Further ones replace the oldest."""
LINGER_MS: Final = 500
"""How long a closed socket may still send its messages."""


class Unlocked:
    """A context in which a lock is released."""

    def __init__(self, lock: threading.Lock) -> None:
        self._lock = lock

    def __enter__(self) -> None:
        self._lock.release()

    def __exit__(self, *error: object) -> None:
        self._lock.acquire()


@dataclass(frozen=True)
class FunctionsChanged:
    """Functions with these names were registered again."""

    names: tuple[str, ...]


class EventQueue:
    """Events that have arrived and are not handled yet. Any thread may add some."""

    def __init__(
        self, takes: Callable[[int, CallArrived | ScheduleArrived], bool], generators: Generators
    ) -> None:
        """`takes` gets each call with its number, and returns whether it runs here."""
        self.events: deque[Event | FunctionsChanged] = deque()
        self.triggers: deque[Key] = deque()
        """The functions whose triggers are in `events`, or are being handled."""
        self.cancelled = CancelledCalls()
        self.has_pins = False
        """Whether pins have arrived since this was reset."""
        self._takes = takes
        self._generators = generators

    def add(self, event: Event) -> None:
        if isinstance(event, CallArrived):
            if event.call.cancel:
                if event.call.cancel in (cb.STREAM, cb.NOT_YET):
                    self._generators.on_report(event.call)
                else:
                    self.cancelled.add(event.call.id, time.monotonic())
                return
            if not self._takes(event.call.number, event):
                return
        elif isinstance(event, TriggerArrived):
            self.triggers.append((event.trigger.id, event.trigger.target_function))
        elif isinstance(event, ScheduleArrived) and not self._takes(event.schedule.number, event):
            return
        self.events.append(event)
        if isinstance(event, PinArrived):
            self.has_pins = True


class Components:
    """Raises PortTakenError or ConfigError if a port cannot be bound.

    Only the thread that holds `lock` may use `queue`, `functions`, `answers` and `runner`. It releases the
    lock while it runs user code or waits for messages.
    """

    def __init__(
        self, config: Config, ip: str, tid: int, kind: str, history: History, owns_process: bool
    ) -> None:
        executor, constants = config.executor, config.constants
        journal_path = runtime_file(config, f"{ip}-{tid}.journal")
        self.runs_path = journal_path.with_suffix(".runs")
        self._guarded_path = journal_path.with_suffix(memory_guard.SUFFIX)
        keys = Keys.of_executor(config.security.curve)
        self.config = config
        self.place = f"{ip}:{tid}"
        self.history = history
        self.lock = threading.Lock()
        self.unlocked = Unlocked(self.lock)
        self.stopping = threading.Event()
        self.load = ExecutorLoad()
        self.inbox: deque[bytes] = deque(maxlen=MAX_USER_MESSAGES)
        self._context = new_context()
        self.outbox = Outbox(self._context, make_room(self._context), keys)
        self.prints = Prints(self.outbox, self.place)
        self.generators = Generators(self.outbox, self.place)
        self.arrivals = EventQueue(self._takes, self.generators)
        self.kvs = KvsClient(
            config.kvs_host,
            ip,
            timeout_s=config.kvs.timeout_s,
            retries=constants.kvs_retries,
            routing_ports=config.kvs.routing_ports,
            keys=keys,
        )
        self._authenticator = Authenticator(self._context, keys)
        try:
            self.receiver = Receiver(
                self._context,
                ip,
                tid,
                config.ports,
                self._begin,
                self.inbox,
                self.arrivals.add,
                max_message_bytes=2 * config.scheduler.max_message_bytes,
                max_control_bytes=constants.max_control_bytes,
                max_name_bytes=constants.max_name_bytes,
                keys=keys,
            )
            # Only now: the process that has the ports owns the journal.
            self.journal = PendingRecords(journal_path, Destination)
            self.held = held_results.HeldResults(journal_path.with_suffix(held_results.SUFFIX))
            self.received = received_numbers.ReceivedNumbers(
                journal_path.with_suffix(received_numbers.SUFFIX)
            )
        except BaseException:
            self.kvs.close()
            self._authenticator.close()
            self._context.destroy(0)
            raise
        self._unreceived, ends = unreceived(self.received.previous if self.journal.was_there else ())
        for number in ends:
            self.received.add(number)
            self.load.arrived(number)
        self.previous_calls = self.journal.all()
        """The calls that the previous process did not finish."""
        self.previous_end = previous_process.ProcessEnd()
        if owns_process:
            self.previous_end = previous_process.take_over(self._guarded_path)
            self.prints.capture()
        self._next_entry = max(self.previous_calls, default=0) + 1
        self.reports = Reports(
            config, ip, tid, kind, time.monotonic(), self.load, keys, replaces_process=self.journal.was_there
        )
        write_timeout_s = config.kvs.timeout_s * (constants.kvs_retries + 1)
        self.answers = Answers(
            self.kvs,
            self.outbox,
            self.journal,
            write_timeout_s,
            history,
            config.kvs.result_ttl_s,
            keeps_results=config.kvs.host == "embedded",  # an Anna would keep them for ever
            prints=self.prints,
            held=self.held,
        )
        max_age_s = 0.0 if config.kvs.host == "embedded" else config.kvs.cache_age_s
        self.cache = ValueCache(
            self.kvs, ip, executor.cache_bytes, max_age_s, ChangeCounters(config.kvs_host)
        )
        self.library = UserLibrary(
            ip,
            tid,
            config.ports,
            self.kvs,
            self.cache,
            self.outbox.send,
            self.inbox,
            self.receiver.take_messages,
        )
        self._home = nesting.home = nesting.Home(
            config.address, ip, config.kvs.routing_ports, keys, self.library.read, self.cache.piece
        )
        folder = runtime_folder(config.executor.runtime_dir) / "programs"
        self.programs = LoadedPrograms(folder, self._stored_program) if owns_process else None
        self.functions = Functions(
            self.cache.function, self.library, self.programs, OriginalLibrary(self.library)
        )
        self.queue = ExecutorQueue(
            max_functions=config.functions_per_executor,
            batch_size=executor.batch_size,
            schedule_timeout_s=executor.schedule_timeout_s,
            trigger_timeout_s=constants.trigger_timeout_s,
            depart_timeout_s=constants.depart_timeout_s,
            depart_linger_s=constants.depart_linger_s,
            limit=MAX_WAITING,
        )
        self.async_calls = AsyncCalls(
            self.lock, self.load, self.programs, executor.max_async_calls, self._on_async_change
        )
        self.runner = Runner(
            async_calls=self.async_calls,
            generators=self.generators,
            prints=self.prints,
            load=self.load,
            shows_arguments=config.web.arguments != "hidden",
            functions=self.functions,
            cache=self.cache,
            outbox=self.outbox,
            answers=self.answers,
            journal=self.journal,
            reports=self.reports,
            cancelled=self.arrivals.cancelled,
            layout=config.ports,
            scheduler_ips=sorted(config.scheduler_ips, key=lambda ip: ip != config.address),
            max_message_bytes=config.scheduler.max_message_bytes,
            missing_keys=MissingKeys(
                self.kvs, self.arrivals.cancelled, self._resume, self.stopping, executor.reference_timeout_s
            ),
            rng=random.Random(),
            history=history,
            place=self.place,
            arrive=self.arrivals.add,
            unlocked=self.unlocked,
            remembered=constants.remembered,
        )

        self.library.completed = self.runner.completed

    def _on_async_change(self) -> None:
        self.answers.send_held()
        self.reports.status()
        if self.queue.queued:
            self.receiver.wake()

    def _takes(self, number: int, event: CallArrived | ScheduleArrived) -> bool:
        self.received.add(number)
        if number not in self._unreceived:
            self.load.arrived(number)
            return True
        to, is_whole = event.answer_to, isinstance(event, CallArrived) or event.schedule.whole
        if not is_whole or to is None or not can_be_returned(to):
            return True
        with suppress(RaySchedError):
            self.outbox.send(
                to.reply_to, to.call_id.encode(), failure(NOT_STARTED, cause=cb.RemoteError.NOT_STARTED)
            )
        self.journal.remove(event.entry)
        return False

    def _begin(self, destinations: Sequence[Destination], can_be_sent_again: bool) -> Sequence[int]:
        first = self._next_entry
        self._next_entry += len(destinations)
        if len(destinations) == 1:
            self.journal.add(first, destinations[0], will_begin=can_be_sent_again)
        else:
            records = [(number, *to) for number, to in enumerate(destinations, first)]
            self.journal.add_all(records, will_begin=can_be_sent_again)
        return range(first, self._next_entry)

    def _resume(self, event: KeysExist | TriggerArrived) -> None:
        self.arrivals.add(event)
        self.receiver.wake()

    def _stored_program(self, name: str) -> bytes:
        lattice = self.kvs.get(PREFIX + name)
        if lattice is None:
            raise FunctionNotFoundError("the program's source files have expired: run the program again")
        return parse(cb.Value, payload_of(lattice)).body

    def close(self) -> None:
        """Close what the next process of this executor needs. May be called again."""
        self.async_calls.close()
        self.journal.close()
        self.held.close()
        self.received.close()
        self._guarded_path.unlink(missing_ok=True)
        self.reports.close(LINGER_MS)
        self.cache.clear()
        self.kvs.close()
        if nesting.home is self._home:
            nesting.home = None

    def close_sockets(self) -> None:
        """Send the messages that wait, and close the sockets. The receiver must be closed, or be closing."""
        self.outbox.close(LINGER_MS)
        self._authenticator.close()
        self._context.term()
