"""Creates the parts of an executor, which its threads share."""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Final

from ray_sched.config import Config
from ray_sched.config.cores import usable_cores
from ray_sched.core.calls.destination import Destination
from ray_sched.core.catalog.process_keys import split_level
from ray_sched.core.catalog.registry import FUNCTIONS
from ray_sched.core.runs.events import Event
from ray_sched.core.runs.run_queue import ExecutorQueue
from ray_sched.errors import FunctionNotFoundError
from ray_sched.executor.base import ExecutorBase, FunctionEvent
from ray_sched.executor.cloudburst.cloudburst_answers import CloudburstAnswers
from ray_sched.executor.code.loaded_functions import Functions
from ray_sched.executor.code.nameless_release import LoadedNamelessRelease
from ray_sched.executor.code.program_modules import LoadedPrograms
from ray_sched.executor.code.release import LoadedRelease
from ray_sched.executor.code.script_module import replace_main
from ray_sched.executor.code.stored_code import StoredCode
from ray_sched.executor.io.prints import Prints
from ray_sched.executor.io.program_notices import ProgramNotices
from ray_sched.executor.io.receiver import Receiver
from ray_sched.executor.io.reports import Reports
from ray_sched.executor.pool.front import Front
from ray_sched.executor.pool.own_functions import read_own
from ray_sched.executor.pool.process_reports import Actor, ProcessReports
from ray_sched.executor.process import alarm, leftovers, memory_guard, previous_process
from ray_sched.executor.process.call_settings import CallSettings
from ray_sched.executor.process.exit_hooks import ExitHooks
from ray_sched.executor.run.argument_reader import ArgumentReader
from ray_sched.executor.run.async_calls import AsyncCalls
from ray_sched.executor.run.call_history import History
from ray_sched.executor.run.call_stack import CallStack, RunningFunction
from ray_sched.executor.run.endings import Endings
from ray_sched.executor.run.event_loop import EventLoop, loop_of_local_groups
from ray_sched.executor.run.missing_keys import MissingKeys
from ray_sched.executor.run.occupancy import Occupancy
from ray_sched.executor.state.loaded_objects import LoadedObjects
from ray_sched.executor.state.machine_blobs import MachineBlobs
from ray_sched.executor.state.user_library import CloudburstLibrary, UserLibrary
from ray_sched.executor.state.value_cache import ValueCache
from ray_sched.journal.journal_file import Journal
from ray_sched.journal.record_file import PendingRecords
from ray_sched.journal.runtime_folder import make_again, runtime_folder
from ray_sched.kvs.change_counters import ChangeCounters
from ray_sched.kvs.lattices import Lattice
from ray_sched.kvs.objects import payload_of
from ray_sched.runtime import nesting
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import parse
from ray_sched.wire.kinds import is_release
from ray_sched.wire.ports import STATUS, tcp

MAX_WAITING: Final = 100_000
"""How many schedules and triggers may wait for each other."""
LINGER_MS: Final = 500
"""How long a closed socket may still send its messages."""
LOCAL_LINGER_MS: Final = 10
"""The same for a local executor. Its Ingress stops before it, so each test would wait for the whole time."""
DIED: Final = previous_process.ProcessEnd().outcome()


class Components(ExecutorBase):
    """The parts of an executor. Raises PortTakenError or ConfigError if a port cannot be bound.

    Only the thread that holds `lock` may use `queue`, `stack`, `functions` and `endings`. It
    releases the lock while it runs user code or waits for messages.
    """

    def __init__(
        self,
        config: Config,
        ip: str,
        tid: int,
        kind: str,
        history: History,
        owns_process: bool,
        release: LoadedRelease | LoadedNamelessRelease | None = None,
        *,
        is_local: bool = False,
        actor: Actor | None = None,
        has_processes: bool = False,
    ) -> None:
        super().__init__(config, ip, tid, kind, history, actor.spec.key if actor else "")
        self.actor = actor
        """Set in a program's process."""
        self.front: Front | None = None
        """Set in an actor whose functions run in the processes of their programs."""
        executor, constants = config.executor, config.constants
        journal_path = self.file_of(self.key, ".journal")
        self._guarded_path = journal_path.with_suffix(memory_guard.SUFFIX)
        self._guarded_name = self.file_of("", "").name
        self._linger_ms = LOCAL_LINGER_MS if is_local and not config.shares_executors else LINGER_MS
        self.release = release
        self._closing = threading.Lock()
        try:
            self.receiver = Receiver(self, self._begin, has_ports=actor is None)
            # Only now: the process that has the ports owns the files.
            self.unfinished = PendingRecords(journal_path, Destination)
            """The calls of Cloudburst's protocol."""
            journal = Journal(journal_path.with_suffix(".outcomes"))
        except BaseException:
            self.kvs.close()
            self.authenticator.close()
            self.context.destroy(0)
            raise
        has_ended = self.unfinished.was_there
        self.previous_calls = self.unfinished.all()
        """Those of the previous process. New calls may arrive before these are answered."""
        self._next_entry = max(self.previous_calls, default=0) + 1
        on_channel = self.receiver.add_channel
        self.reports: Reports
        if actor is None:
            self.reports = Reports(self, journal, on_channel=on_channel, replaces_process=has_ended)
        else:
            self.reports = ProcessReports(self, journal, actor, on_channel)
            has_ended = has_ended or actor.spec.follows_crash
        self.receiver.reports = self.reports
        self.blobs = MachineBlobs(self, self.reports.kept, actor.spec.origin if actor else None)
        self.reports.origin, self.reports.on_blob_orders = self.blobs.origin, self.blobs.carry_out
        self.prints = Prints(self.reports, self.place)
        self.previous_end = DIED
        """The outcome of the runs that the previous process had started."""
        self.exit_hooks = ExitHooks()
        self.read_memory_limit()
        if owns_process:
            leftovers.merge_freed_blocks()
            self.exit_hooks.install(is_app=isinstance(release, LoadedRelease))
            self.previous_end = previous_process.take_over(self._guarded_path, self._guarded_name).outcome()
            self.prints.capture()
        self.reports.has_processes = has_processes
        self.recovered = self.reports.begin(self.previous_end, has_ended=has_ended) + len(self.previous_calls)
        """How many calls the previous process has left unfinished."""
        self.reports.running = not is_release(kind)  # it gets no calls until the release is loaded
        self.cloudburst_answers = CloudburstAnswers(self, self.reports, self.unfinished)
        max_age_s = 0.0 if config.kvs.host == "embedded" else config.kvs.cache_age_s
        self._changes = ChangeCounters(config.kvs_host)
        self.cache = ValueCache(
            self.kvs,
            self.blobs.cache,
            max_age_s,
            self._changes,
            self.load.cache,
            self.blobs.fetcher,
            self.blobs.offer,
        )
        self.objects = LoadedObjects(
            self.cache, executor.object_cache_bytes, lambda: self.programs and self.programs.current
        )
        self.library = UserLibrary(self, self.cache, self.receiver.take_messages)
        self._code = code = StoredCode(config, self.cache.function, self.blobs.open)
        others = {tcp(host, STATUS): host for host in config.scheduler_ips if host != config.address}
        self._home = nesting.Home(
            config.address, ip, config.kvs.routing_ports, self.keys, self.objects.read, code.open, others
        )
        if not is_local:
            nesting.home = self._home
        folder = runtime_folder(config.executor.runtime_dir) / "programs"
        self.settings = CallSettings(owns_process=owns_process, local_home=self._home if is_local else None)
        self.programs = LoadedPrograms(folder, self._stored_program, self.settings) if owns_process else None
        read: Callable[[str], Lattice | None] = code.read
        if actor is not None and release is None:
            read = partial(read_own, code.read, self.kvs, split_level(self.key)[0])
        self.functions = Functions(read, self.library, self.programs, CloudburstLibrary(self.library))
        self.notices = ProgramNotices(self.reports, self.programs, self.functions)
        self.prints.source_at = self.functions.source_at
        self.functions.on_stateless = self.reports.set_stateless
        self.queue = ExecutorQueue(
            max_functions=config.functions_per_executor,
            batch_size=executor.batch_size,
            schedule_timeout_s=executor.schedule_timeout_s,
            trigger_timeout_s=constants.trigger_timeout_s,
            depart_timeout_s=constants.depart_timeout_s,
            depart_linger_s=constants.depart_linger_s,
            limit=MAX_WAITING,
        )
        self.stack = CallStack(self.load, self._set_alarm)
        self.loop = loop_of_local_groups() if is_local else EventLoop(self.settings)
        self.endings = Endings(
            self, self.functions, self.reports, self.cloudburst_answers, self.blobs, self.prints
        )
        self.async_calls = AsyncCalls(
            self,
            self.loop,
            self.endings,
            self.settings,
            self._on_async_change,
            self.reports.status,
        )
        self.occupancy = Occupancy(
            self.stack,
            self.async_calls,
            self.load,
            self.programs,
            can_restart=not is_local,
        )
        if self.programs is not None:
            self.programs.check_switch = self.occupancy.check_switch
            self.programs.check_variables = self.occupancy.check_variables
            self.notices.install()
            replace_main()
        self.missing_keys = MissingKeys(self, self.post)
        self.argument_reader = ArgumentReader(
            self, self.objects, self.cache, self.blobs, self.functions, self.missing_keys
        )

    def use_processes(self, front: Front) -> None:
        self.front = self.receiver.front = front
        memory_guard.register(self._guarded_path, self._guarded_name)  # the guard exits when it finds no file

    @property
    def has_turn(self) -> bool:
        """Whether no other process of the executor may run a function."""
        return self.actor is None or self.actor.turn.is_held

    def post(self, event: Event | FunctionEvent) -> None:
        """Add an event, and wake the thread that waits for messages. Any thread may call this."""
        self.events.add(event)
        self.receiver.wake()

    def undo_changes(self, starting: RunningFunction) -> None:
        """Undo what earlier calls have changed in the process, unless a call that works may rely on it."""
        if not self.occupancy.has_working_call(besides=starting):
            self.settings.undo_changes()

    def share_thread_settings(self) -> None:
        """Give the other threads the settings that a `setup` has just made in this one."""
        self.settings.capture_thread()
        self.loop.prepare_again()
        self.async_calls.threads.clear()

    def read_memory_limit(self) -> None:
        """Update the memory that calls may reserve. A container's limit can change while it runs."""
        configured = self.config.executor.call_memory_bytes
        self.reports.memory_bytes = configured or memory_guard.spare_memory(usable_cores())

    def renew_files(self) -> None:
        """Make the runtime folder again if it was removed, with the files that the next process needs."""
        with contextlib.suppress(OSError):  # the next call tries again
            make_again(self._guarded_path.parent)
            self.unfinished.renew()
            if self._guarded_path.exists() or self._closing.locked():
                return
            if self.programs is not None:
                previous_process.take_over(self._guarded_path, self._guarded_name)
            elif self.front is not None:
                memory_guard.register(self._guarded_path, self._guarded_name)

    def _set_alarm(self, of_stack: list[float]) -> bool:
        """Set the alarm for the time limits of the synchronous functions. Return whether one has a limit."""
        calls = self.async_calls.all
        limits = of_stack + [call.ends_at for call in calls if call.thread]
        if self.programs is not None:
            of_tasks = [call.ends_at for call in calls if not call.thread]
            alarm.set_for(limits, of_tasks, self.config.scheduler.silent_call_timeout_s)
        return min(limits, default=math.inf) < math.inf

    def _on_async_change(self) -> None:
        self.stack.update_alarm()
        self.occupancy.update(time.monotonic())
        if self.queue.queued:
            self.receiver.wake()

    def _begin(self, destination: Destination) -> int:
        self._next_entry += 1
        self.unfinished.add(self._next_entry - 1, destination)
        return self._next_entry - 1

    def _stored_program(self, name: str) -> bytes:
        lattice = self._code.read(FUNCTIONS + name)
        if lattice is None:
            raise FunctionNotFoundError("the program's source files have expired: run the program again")
        return parse(cb.Value, payload_of(lattice)).body

    def close(self) -> None:
        """Close what the next process of this executor needs. May be called again."""
        if not self._closing.acquire(blocking=False):  # by now the files may be those of the next process
            return
        self.async_calls.close()
        self.unfinished.close()
        self._guarded_path.unlink(missing_ok=True)
        self.reports.close(self._linger_ms)
        self.blobs.close()
        self._changes.close()
        self.kvs.close()
        if nesting.home is self._home:
            nesting.home = None

    def close_sockets(self) -> None:
        """Send the messages that wait, and close the sockets. The receiver must be closed, or be closing."""
        self.outbox.close(self._linger_ms)
        self.authenticator.close()
        self.context.term()
