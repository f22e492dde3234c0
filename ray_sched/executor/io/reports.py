"""Sends an executor's statuses with the outcomes of its runs, answers to pins, and statistics.

The run thread reports changes. The I/O thread reports periodically, also while user code runs. The sockets
have a ZeroMQ context of their own, so that they can be closed properly while the run thread hangs.

The statuses for an Ingress on this machine take a local channel, on which its runs arrive, too. While that
Ingress is not running, they wait in ZeroMQ, because the next one may be of another version.
"""

from __future__ import annotations

import logging
import os
import random
import threading
import time
from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import Final

from ray_sched.core.calls.sessions import NUMBERS_PER_S
from ray_sched.core.cloudburst.management import ManagementReports
from ray_sched.core.pins.events import answer_name
from ray_sched.core.runs.load import Utilization
from ray_sched.core.runs.outcomes import MAX_SAVED_BYTES, Outcomes
from ray_sched.core.runs.requests import RunRequest
from ray_sched.core.runs.run_block import RunBlock
from ray_sched.core.runs.sharing import SchedulerTurns
from ray_sched.core.values.blob_names import blob_prefix
from ray_sched.errors import BadMessageError
from ray_sched.executor.base import ExecutorBase
from ray_sched.journal.journal_file import Journal
from ray_sched.observe.logs import RateLimitedWarnings
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import internal_pb2 as internal
from ray_sched.wire import kinds, message_types
from ray_sched.wire.codec import parse
from ray_sched.wire.local_channels import LocalChannel, connect, process_address
from ray_sched.wire.message_types import RUN, split_process
from ray_sched.wire.ports import MGMT_DEPART, MGMT_STATISTICS, MGMT_STATUS, PIN_ACCEPT, STATUS, tcp
from ray_sched.wire.sockets import Channels, new_context
from ray_sched.wire.versions import PROTOCOL, Versions

logger = logging.getLogger(__name__)

SOCKETS: Final = 64
AT_RISK: Final = "All calls of this process fail if it dies"
"""The warning for a failed write to the journal. The next process then cannot recover any call."""
DUE_BYTES: Final = MAX_SAVED_BYTES // 2
"""A status is due when the outcomes for it have this size."""
WORK_PERIOD_S: Final = 0.2
"""Time between two reports of how far the functions are."""
_state_of: Final = attrgetter(
    "functions",
    "running",
    "_is_stopped",
    "wants_receipt",
    "origin",
    "is_departing",
    "is_ending",
    "has_exited",
    "stopping_runs",
    "_stateless",
)
"""The attributes that `Reports._serialize_state` reads, and that may change."""


class Reports:
    """Reports to the schedulers, and to the management node if there is one. Thread-safe.

    `replaces_process` is True if the previous process of this executor did not end properly. `on_channel`
    gets each new local channel, and has to read it.
    """

    def __init__(
        self,
        base: ExecutorBase,
        journal: Journal,
        *,
        on_channel: Callable[[LocalChannel], None],
        replaces_process: bool,
    ) -> None:
        config, now = base.config, time.monotonic()
        self.utilization = Utilization(now)
        self._load = base.load
        self._events = base.events.queued
        self.open_runs: Callable[[], int] = lambda: 0
        """Returns how many calls run here or are ready to run."""
        self.sharing: SchedulerTurns | None = None
        """None if the executor reports only to its own group."""
        self.functions: tuple[str, ...] = ()
        """The pinned functions."""
        self._stateless: dict[str, int] = {}
        self.running = True
        self.origin, self.is_departing = "", False
        self.is_ending = self.has_exited = self.has_processes = False
        self._key = base.key
        self.labels: dict[str, str] = {}
        self.memory_bytes = 0
        self.stopping_runs: tuple[int, ...] = ()
        self.on_blob_orders: Callable[[pb.BlobOrders], None] = lambda orders: None
        self.last_utilization = 0.0
        self._process = random.SystemRandom().getrandbits(64) if replaces_process else 0
        self._config = config
        self.was_told_to_depart = False
        """Whether a message came to the depart port. Only then does the management node expect an answer."""
        self._is_stopped = False
        self._has_cloudburst_ports = base.tid < config.ports.threads
        """Whether Cloudburst programs can reach this executor's ports.

        If not, it reports to them as stopped.
        """
        self.has_mgmt = bool(config.mgmt) and self._has_cloudburst_ports
        self._ip = base.ip
        self._tid = base.tid
        self._type = internal.GPU if base.kind == kinds.GPU else internal.CPU
        self._kind = "" if base.kind in kinds.BUILT_IN else base.kind
        self._journal = journal
        journal.on_error = lambda error: self._warnings.add(AT_RISK, error)
        self.outcomes = Outcomes(
            [tcp(ip, STATUS) for ip in config.scheduler_ips],
            journal.append,
            lambda: random.SystemRandom().getrandbits(63) + 1,
            int(time.time() * NUMBERS_PER_S),
            now,
            keeps_blocks=True,
        )
        """The runs and their outcomes. Use the methods of this class to change them: these hold the lock."""
        self.wants_receipt = False
        self._unsent_bytes = 0
        self._work: dict[RunRequest, cb.WorkDone] = {}
        """The latest reports of functions, until they are sent."""
        self._work_due_at = 0.0
        self._pid = os.getpid()
        self._version = Versions.here().ray_sched
        self._state: tuple[object, ...] = ()
        """What the last status contained besides the load."""
        self._serialized_state = b""
        self._state_number = random.SystemRandom().getrandbits(62) + 1
        self._lock = threading.RLock()  # a destructor may print while this thread reports
        self._context = new_context()
        self._sockets = Channels(self._context, SOCKETS, host_names=False, keys=base.keys)
        # The management node does not use CURVE.
        self._mgmt = Channels(self._context, SOCKETS, host_names=False)
        self._channels: dict[str, LocalChannel] = {}
        """The local channels, by the addresses of their schedulers."""
        self._on_channel = on_channel
        self._may_be_local = base.keys is None
        self._warnings = RateLimitedWarnings(logger)
        self._run_type = message_types.for_process(message_types.RUN, base.key)
        self._for_mgmt = ManagementReports(base.ip, base.tid, self._type)
        self._closed = False

    def status(self) -> None:
        """Send the schedulers what is pinned here, and the load."""
        with self._lock:
            self._send_status(0.0)

    def one_shot_ended(self) -> None:
        """Send the status that a Cloudburst scheduler expects after each one-shot call."""
        self.status()

    def misplaced(self, function: str, key: str, messages: Sequence[tuple[str, bytes]]) -> None:
        """Pass a call on to another process: see `ToActor.MISPLACED`. Only a program's process does that."""

    def set_stateless(self, stateless: dict[str, int]) -> None:
        """Set `ThreadStatus.stateless` for the next status."""
        self._stateless = stateless

    def begin(self, died: pb.Outcome, *, has_ended: bool) -> int:
        """Go on with the sessions of the previous process, and return how many runs have `died` with it.

        If it `has_ended` without a last status, report that, since its functions are no longer pinned.
        """
        with self._lock:
            count = self.outcomes.recover(self._journal.records(), died, follows_crash=has_ended)
            self._journal.snapshot = self.outcomes.snapshot
            self._journal.rewrite()
            self._connect()
            if has_ended and not self._key:
                self.running = False
                self._send_status(0.0)
                self.running = True
            return count

    def _connect(self) -> bool:
        """Open the local channels that are missing and possible. Returns whether there is a new one."""
        if not self._may_be_local or self._closed or len(self._channels) == len(self.outcomes.schedulers):
            return False
        layout, before = self._config.ports, len(self._channels)
        own = process_address(tcp(self._ip, layout.port(layout.call, self._tid)), self._key)
        max_bytes = 2 * self._config.scheduler.max_message_bytes
        for scheduler in self.outcomes.schedulers:
            address = scheduler.address
            if address in self._channels or (channel := connect(address, own, max_bytes)) is None:
                continue
            self._sockets.drop(address)
            scheduler.has_to_repeat = True  # the Ingress ignores what ZeroMQ still delivers
            self._channels[address] = channel
            self._on_channel(channel)
        return len(self._channels) > before

    def on_broken(self, channel: LocalChannel) -> None:
        """Close a local channel whose Ingress has ended."""
        with self._lock:
            self._channels = {
                address: each for address, each in self._channels.items() if each is not channel
            }
        channel.close()

    def on_message(self, body: bytes, message_type: bytes) -> None:
        """Take in a message from an Ingress, and queue its new requests. Raises BadMessageError."""
        with self._lock:
            if message_type == self._run_type or (message_type := split_process(message_type)[0]) == RUN:
                run = parse(pb.Run, body)
                self._events.extend(self.outcomes.on_run(run, time.monotonic()))
                if self.sharing is not None and run.ids and self.sharing.on_run(run.session):
                    self.outcomes.has_news = True
                if self.outcomes.has_news and not run.ids:
                    self._send_status(0.0)
            elif message_type == message_types.CANCELLATION:
                self.outcomes.on_cancellation(parse(pb.Cancellation, body))
            elif message_type == message_types.RECALL:
                self.outcomes.on_recall(parse(pb.Recall, body))
                self._send_status(0.0)
            elif message_type == message_types.BLOB_ORDERS:
                orders = parse(pb.BlobOrders, body)
                if any(each.session == orders.session for each in self.outcomes.schedulers):
                    self.on_blob_orders(orders)
            elif message_type == message_types.CREDIT:
                self.outcomes.on_credit(parse(pb.Credit, body))
            else:  # a group with another protocol sends its error in place of a type
                raise BadMessageError(message_type[:200].decode(errors="replace"))

    def start(self, request: RunRequest) -> bool:
        """Note that a run starts: see `Outcomes.start`."""
        with self._lock:
            return self.outcomes.start(request)

    def end(self, request: RunRequest, outcome: pb.Outcome | bytes) -> None:
        """Report an outcome, or a result with nothing to store, with the next status."""
        size = len(outcome) if isinstance(outcome, bytes) else outcome.ByteSize()
        with self._lock:
            self._unsent_bytes += size
            if self._unsent_bytes >= DUE_BYTES:
                self._make_space(size)
            if request.note is not None and request.number in request.owner.open:
                request.owner.next.notes.append(request.note)
            if isinstance(outcome, bytes):
                self.outcomes.succeed(request, outcome)
            else:
                self.outcomes.end(request, outcome)

    def save_result(self, request: RunRequest, value: bytes) -> None:
        """Keep a result whose run ends later: see `Outcomes.save_result`."""
        with self._lock:
            self.outcomes.save_result(request, value)

    def _make_space(self, size: int) -> None:
        """Make a status due for an outcome of this size. Those of a batch may not fit into one message."""
        if self._unsent_bytes > max(size, MAX_SAVED_BYTES):
            self._send_status(0.0)
            self._unsent_bytes = size
        if self._unsent_bytes >= DUE_BYTES:
            self._load.due_at, self._load.is_due = 0.0, True

    def go_on(self, request: RunRequest, value: bytes | None, following: RunRequest | None) -> None:
        """Report a small result, if there is one, and then the start of the following request."""
        if value is None or following is None or self._unsent_bytes >= DUE_BYTES:
            if value is not None:
                self.end(request, value)
            if following is not None:
                self.start(following)
            return
        with self._lock:
            self._unsent_bytes += len(value)
            self.outcomes.succeed(request, value, following)

    def move_on(self, request: RunRequest, value: bytes, block: RunBlock) -> bool:
        """Report a small result, and use its request for the next item: see `Outcomes.move_on`."""
        with self._lock:
            if self._work or self._unsent_bytes >= DUE_BYTES:  # a report names the request
                return False
            self._unsent_bytes += len(value)
            return self.outcomes.move_on(request, value, block)

    def give_back(self, requests: Sequence[RunRequest]) -> None:
        """Return runs that have not started to their scheduler: see `Outcomes.give_back`."""
        with self._lock:
            self.outcomes.give_back(requests)
            if self.sharing is not None:
                self.sharing.on_returned(request.owner for request in requests)

    def set_store_identity(self, identity: str) -> None:
        """Name the store in the statuses of a shared executor."""
        with self._lock:
            if self.sharing is not None and self.sharing.store.identity != identity:
                self.sharing.store.identity = identity
                self._send_status(0.0)

    def progress(self, request: RunRequest, progress: cb.Progress) -> None:
        """Send an item or printed lines at once."""
        with self._lock:
            self.outcomes.progress(request, progress)
            self._send_status(0.0)

    def progress_later(self, request: RunRequest, progress: cb.Progress) -> None:
        """Send progress with the next status. If this process dies, the next one sends it."""
        with self._lock:
            self.outcomes.progress(request, progress)

    def work_done(self, requests: Sequence[RunRequest], work: cb.WorkDone) -> None:
        """Send how far a function is. A report that comes too soon waits, and a later one replaces it."""
        if os.getpid() != self._pid:  # a fork must not use these sockets
            return
        with self._lock:
            self._work.update({request: work for request in requests if request.owner is not None})
            if (now := time.monotonic()) >= self._work_due_at:
                self.tick(now)

    def tick(self, now: float) -> None:
        """Send the outcomes that wait for a long function, and reveal lost reports."""
        with self._lock:
            if self._work and now >= self._work_due_at:
                self._work_due_at = now + WORK_PERIOD_S
                while self._work:
                    request, work = self._work.popitem()
                    self.outcomes.progress(request, cb.Progress(work=work))
            self.outcomes.tick(now)
            if self.sharing is not None and self.sharing.tick(now, is_late=self._load.is_late):
                self.outcomes.has_news = True
            if self._connect() or self.outcomes.has_news:
                self._send_status(0.0)

    def end_all(self, died: pb.Outcome) -> None:
        """End all open runs, and send a status: see `Outcomes.end_all`."""
        with self._lock:
            self.outcomes.end_all(died)
            self._send_status(0.0)

    @property
    def has_unconfirmed(self) -> bool:
        with self._lock:
            return self.outcomes.has_unconfirmed

    def stopped(self) -> None:
        """Report that this executor leaves. All later statuses say the same."""
        with self._lock:
            self._is_stopped = True
            self._send_status(0.0)

    def kept(self, kept: pb.KeptBlob) -> None:
        with self._lock:
            self._send_status(0.0, kept=[kept])

    def period(self, now: float, blobs: Sequence[str] = ()) -> None:
        """Send the utilization and the statistics of the last period, and the names of blobs."""
        self.last_utilization = self.utilization.take(now)
        with self._lock:
            self._repeat_state(self.last_utilization, blobs)
            if self.has_mgmt:
                running = self.running and not self._is_stopped
                status, statistics = self._for_mgmt.take(self.functions, self.last_utilization, running, now)
                for port, message in ((MGMT_STATUS, status), (MGMT_STATISTICS, statistics)):
                    self._push(tcp(self._config.mgmt, port), message.SerializeToString(), self._mgmt)

    def _repeat_state(self, utilization: float, blobs: Sequence[str]) -> None:
        self._load.forget_reported()
        if not self._journal.is_complete and not self._closed:  # the disk may have space again
            self._journal.rewrite()
        self._state = ()  # the Ingress should read all of this status
        self._send_status(utilization, blobs)

    def answer_pin(
        self, pin: internal.PinFunction, success: bool, error: cb.CloudburstError, reason: str = ""
    ) -> None:
        """Answer the scheduler that requested a pin."""
        response_id = answer_name((self._ip, self._tid), pin.name)
        answer = cb.GenericResponse(
            success=success, response_id=response_id, error=error, reasons=[reason] if reason else ()
        )
        with self._lock:
            try:
                address = tcp(pin.response_address, PIN_ACCEPT)
            except ValueError:
                self._warnings.add("A pin has no valid address", repr(pin.response_address[:100]))
            else:
                self._push(address, answer.SerializeToString())

    def departed(self) -> None:
        """Report to the management node that this executor has left, if it has asked for that."""
        with self._lock:
            if self.has_mgmt and self.was_told_to_depart:
                self._push(tcp(self._config.mgmt, MGMT_DEPART), self._ip.encode(), self._mgmt)

    def function_ran(self, name: str, runtime_s: float) -> None:
        """Count a run for the management node. The caller checks `has_mgmt`."""
        with self._lock:
            self._for_mgmt.function_ran(name, runtime_s)

    def dag_ended(self, name: str, runtime_s: float) -> None:
        """Count a DAG call that has its result. `runtime_s` counts from its acceptance by the scheduler."""
        if self.has_mgmt:
            with self._lock:
                self._for_mgmt.dag_ended(name, max(0.0, runtime_s))

    def close(self, linger_ms: int) -> None:
        """Close all sockets. Messages that wait in them are sent within `linger_ms`, or dropped."""
        with self._lock:
            if not self._closed:
                self._closed = True
                self._journal.close(keep=self.outcomes.has_unconfirmed or not self.outcomes.has_ended)
                until = time.monotonic() + linger_ms / 1000
                for channel in self._channels.values():
                    channel.wait_until_sent(until)
                    channel.close()
                self._sockets.close(linger_ms)
                self._mgmt.close(linger_ms)
                self._context.term()

    def _send_status(
        self, utilization: float, blobs: Sequence[str] = (), kept: Sequence[pb.KeptBlob] = ()
    ) -> None:
        # Usually only the runs are new. This has to be fast: the executor is idle until the Ingress knows it.
        state = _state_of(self), self._load.state, utilization
        if state != self._state or blobs or kept:
            self._state = () if blobs or kept else state
            self._serialize_state(utilization)
        now, self._unsent_bytes = time.monotonic(), 0
        message = self._serialized_state + self._load.take_runs(self.open_runs(), now)
        for address, of_session in self.outcomes.take(now):
            if self.sharing is None:
                status = message + of_session
            else:
                session = next(each for each in self.outcomes.schedulers if each.address == address)
                status = self.sharing.status_for(session, message) + of_session
            if blobs or kept:
                status += _of_blobs(blob_prefix(address), blobs, kept)
            if channel := self._channels.get(address):
                channel.send([status])  # if that fails, the numbers show what is missing
            else:
                self._push(address, status)

    def _serialize_state(self, utilization: float) -> None:
        running = self.running and not self._is_stopped
        self._state_number += 1
        status = internal.ThreadStatus(
            ip=self._ip,
            tid=self._tid,
            functions=self.functions if running else (),
            utilization=utilization,
            running=running and self._has_cloudburst_ports,
            serves_ours=running and not self._has_cloudburst_ports,
            type=self._type,
            kind=self._kind,
            process=self._process,
            pid=os.getpid(),
            state_number=self._state_number,
            wants_receipt=self.wants_receipt,
            busy=self.last_utilization,
            origin=self.origin,
            is_departing=self.is_departing,
            is_ending=self.is_ending,
            has_processes=self.has_processes,
            process_key=self._key,
            has_exited=self.has_exited,
            labels=self.labels,
            memory_bytes=self.memory_bytes,
            stopping_runs=self.stopping_runs,
            protocol=PROTOCOL,
            version=self._version,
            stateless=self._stateless,
        )
        self._load.fill_state(status)
        self._serialized_state = status.SerializeToString()

    def _push(self, address: str, message: bytes, sockets: Channels | None = None) -> None:
        if self._closed:
            return
        try:
            if not (self._sockets if sockets is None else sockets).send(address, message):
                self._warnings.add("A report was dropped", f"the queue for {address} is full")
        except BadMessageError as error:
            self._warnings.add("A report was dropped", error)


def _of_blobs(prefix: str, blobs: Sequence[str], kept: Sequence[pb.KeptBlob]) -> bytes:
    """Return the fields of a status about the blobs of one scheduler."""
    return internal.ThreadStatus(
        blobs=[name for name in blobs if name.startswith(prefix)],
        kept=[each for each in kept if each.name.startswith(prefix)],
    ).SerializeToString()
