"""Everything that changes the Ingress's table of executors.

Executors report their status and answer pins. The Policy sends pins, and says which executors have died.
Peers say where functions are pinned. The sender says which executors take no more messages. Executors that
are silent for too long are removed. The end of a Cloudburst executor shows at its port (`port_watch.py`).

A *turn* is one iteration of the Ingress loop.
"""

from __future__ import annotations

import logging
import math
from dataclasses import dataclass, field
from typing import Any, Final

from ray_sched.cluster.messages import (
    ExecutorEnded,
    ExecutorTimedOut,
    PinAnswered,
    SendsBlocked,
    SendsResumed,
    StatusReceived,
)
from ray_sched.config import Config
from ray_sched.core.call_data import CallData
from ray_sched.core.calls.call import Call
from ray_sched.core.calls.destination import Destination
from ray_sched.core.calls.sessions import ExecutorSession
from ray_sched.core.catalog import process_keys
from ray_sched.core.catalog.members import is_same_store
from ray_sched.core.cloudburst.cloudburst_messages import CALL, SCHEDULE
from ray_sched.core.cloudburst.handed_over_calls import BUSY_S, IDLE_UTILIZATION, executors_of
from ray_sched.core.executors.executor import MAX_FUNCTIONS, Address, Executor, Status
from ray_sched.core.executors.executor_table import ExecutorTable
from ray_sched.core.lifecycle.owner import CallOwner
from ray_sched.core.pins.events import SendPin, SendUnpin, parse_answer_name
from ray_sched.errors import BadMessageError, NoResourcesError
from ray_sched.ingress.executor_sender import ExecutorSender, SendOutcome
from ray_sched.ingress.forwarding import Outlets
from ray_sched.ingress.port_watch import BROKEN, GONE, OPEN
from ray_sched.ingress.startup import Startup
from ray_sched.observe.logs import RateLimitedWarnings
from ray_sched.serialization.values import failure
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import internal_pb2, kinds
from ray_sched.wire.codec import is_too_long, parse
from ray_sched.wire.ports import FIRST_PLACED, check_executor_address
from ray_sched.wire.versions import PROTOCOL, UNNUMBERED, Versions, mismatch, version_of

DRAIN_S: Final = 0.3
"""The least time that an executor has for its latest DAG call. Nothing shows the end of a direct response."""
OTHERS_S: Final = 30.0
"""After this time, a call's other executors count only while they are silent: they may never become idle."""
log = logging.getLogger(__name__)

DEPART_FLUSH_MS: Final = 100
"""Time to send the queued messages to a departing native executor."""
LISTED_S: Final = 60.0
"""The port of an executor is watched for this time after a peer has listed it."""


@dataclass
class _Drain:
    began: float
    functions: dict[str, None] = field(default_factory=dict)


class Unpins:
    """Sends unpins when they cost no call.

    A Cloudburst executor reads an unpin before the calls that it has queued, and then exits. So it first
    *drains*: it gets no further DAG calls, and the unpin waits for those that it has. A call has ended if its
    result is in the store. Without a result there, it has ended if its executors are idle.
    """

    def __init__(self, table: ExecutorTable, data: CallData, out: ExecutorSender) -> None:
        self._table = table
        self._plans = data.plans
        self._handed_over = data.handed_over
        self._results = data.awaited
        self._out = out
        self._drains: dict[Address, _Drain] = {}

    def add(self, address: Address, function: str, now: float) -> None:
        self._drains.setdefault(address, _Drain(now)).functions[function] = None
        self.send_if_idle(address, now)

    def tick(self, now: float) -> None:
        for address in [*self._drains]:
            self.send_if_idle(address, now)

    def send_if_idle(self, address: Address, now: float) -> None:
        """Send the unpins of an executor, unless it may still have calls that they would end."""
        if address not in self._drains:
            return
        executor = self._table.executors.get(address)
        if executor is not None and not executor.takes_runs:
            self._table.will_be_unpinned(address)
            is_recent = now - self._handed_over.last_sent_at(address, dags_only=True) < DRAIN_S
            if is_recent or self._table.is_booked(address) or self._lacks_results(address, now):
                return
        self.send(address, now)

    def before_pin(self, address: Address, function: str, now: float) -> None:
        """Send the unpins that would otherwise undo a pin. For another function, that is worth no call."""
        drain = self._drains.get(address)
        if drain is not None and (function in drain.functions or not self._lacks_results(address, now)):
            self.send(address, now)

    def send(self, address: Address, now: float) -> None:
        drain = self._drains.pop(address, None)
        if drain is None or self._table.has_left(address):
            return
        for function in drain.functions:
            self._table.unpinned(address, function)
            self._table.await_restart(address, function, now)
            self._out.unpin(address, function.encode(), now)

    def forget(self, address: Address) -> None:
        self._drains.pop(address, None)

    def _lacks_results(self, address: Address, now: float) -> bool:
        """Return whether an executor may still have work for a DAG call whose result goes to the store."""
        calls = filter(self._has_dag, self._handed_over.latest_stored_dags(address))
        missing = [call for call in calls if self._results.is_missing(call.header.key_of(call.id))]
        return any(self._may_run(call, address, now) for call in missing)

    def _has_dag(self, call: Call) -> bool:
        """Return False if a call's DAG was deleted. The deletion has waited for its results already."""
        plans, dag = self._plans, call.header.dags[0]
        is_present = dag.name in plans and plans.generations.get(dag.name, 0) == dag.generation
        return is_present or dag in plans.draining

    def _may_run(self, call: Call, address: Address, now: float) -> bool:
        began = self._drains[address].began
        for executor in filter(None, map(self._table.executors.get, executors_of(call))):
            is_idle = executor.last_seen > began and executor.utilization < IDLE_UTILIZATION
            counts = executor.address == address or now - began < OTHERS_S
            if (counts and not is_idle) or now - executor.last_seen >= BUSY_S:
                return True
        return False


class ExecutorUpdates:
    def __init__(
        self, config: Config, table: ExecutorTable, owner: CallOwner, startup: Startup, outlets: Outlets
    ) -> None:
        self._config = config
        self._max_name_bytes = config.constants.max_name_bytes
        self._table = table
        self._owner = owner
        self._out = outlets.executors
        self._events = outlets.policy
        self._counts = outlets.counts
        self._startup = startup
        self._warnings = RateLimitedWarnings(log)
        self.is_group_start = False
        """Whether the whole group starts with this process of the Ingress, rather than Ray restarting it."""
        self.store = internal_pb2.StoreName(address=config.kvs_host)
        """This group's store. Its identity is empty while it is not known."""
        self._reports_due_at = math.inf
        """By then each executor that can reach this process has reported to it."""
        self._verdicts: dict[Address, int] = {}
        """The processes whose deaths Ray has reported before the calls were restored."""
        self._silent: dict[Address, float] = {}
        """When each silent or departing executor was removed. A Cloudburst one may still run its calls."""
        self._listed_at: dict[Address, float] = {}
        """When peers have last listed each executor that does not report here."""
        self._unpins = Unpins(table, owner, outlets.executors)
        self._peer_seen_at = -math.inf
        """When another scheduler has last sent an update."""

    # --- from executors ---

    def on_status(self, body: bytes, now: float, is_over_tcp: bool = False) -> None:
        """Process a status.

        Before the calls are restored, reports do not count. Executors repeat them.
        """
        message = parse(internal_pb2.ThreadStatus, body)
        address = message.ip, message.tid
        if is_over_tcp and message.session and self._out.has_local_channel(address, message.process_key):
            return  # a late one: the executor has changed to its local channel, and repeats what is missing
        session = self._owner.sessions.by_address.get(address)
        link = session and session.unchanged_link(message)
        if session and link and (executor := self._table.if_settled(address)):
            self._counts["statuses"] += 1
            self._owner.on_runs(session, link, executor, message, now)
        elif message.process_key:
            self._on_process_state(session, message, now)
        else:
            self._on_state(address, message, len(body), now)

    def _on_process_state(
        self, session: ExecutorSession | None, message: internal_pb2.ThreadStatus, now: float
    ) -> None:
        """Process the status of a program's process. Without a session, the process has to repeat it."""
        if not process_keys.is_valid(message.process_key):
            raise BadMessageError("a status has an invalid process key")
        if session is None or session.id != message.session or not self._startup.is_restored:
            return
        self._counts["statuses"] += 1
        if not self._owner.sessions.is_outdated(session.address, message):
            self._owner.on_process_status(session, message, now)

    def _on_state(self, address: Address, message: internal_pb2.ThreadStatus, size: int, now: float) -> None:
        kind, is_native = kinds.of_status(message), bool(message.session)
        if message.unnumbered_session or (is_native and message.protocol != PROTOCOL):
            self._refuse_other_protocol(address, message)
            return
        if not is_native and size > self._config.constants.max_control_bytes:
            raise BadMessageError(f"a status of {size} bytes is too large")
        if is_native and self._owner.sessions.is_outdated(address, message):
            return
        # Only a shared executor names its store. It is not used while either store is unknown.
        if message.HasField("store") and (self._config.join or not is_same_store(message.store, self.store)):
            self._warn_not_shared(address, message.store)
            return
        running = message.running or message.serves_ours
        if running and not is_native:
            self._look_for_restart(address, message, now)
        if self._table.on_unchanged_status(
            address, message.functions, message.utilization, running, kind, message.process, now, is_native,
            message.labels,
        ):  # fmt: skip
            self._counts["statuses"] += 1
        else:
            self._apply_status(self._status_of(message, size), now)
        if is_native and self._startup.is_restored:
            self._owner.on_status(address, message, now)
        if is_native:
            self._out.ports.forget(address)
        elif running:
            self._out.ports.on_status(address)

    def _refuse_other_protocol(self, address: Address, message: internal_pb2.ThreadStatus) -> None:
        """Log why an executor is not used, and make the executor log it, too."""
        check_executor_address(*address)
        protocol = message.protocol or UNNUMBERED
        self._counts["statuses_of_other_protocols"] += 1
        reason = mismatch("the group", "the executor {}:{}".format(*address), protocol, message.version)
        self._warnings.add("An executor is not used", reason)
        if message.running or message.serves_ours:
            # An executor of any version logs the first 100 bytes of a type that it does not know.
            its, own = version_of(protocol, message.version), Versions.here().ray_sched
            notice = f"ray_sched {its} here, {own} in the group: upgrade the older one"
            self._out.send_typed(address, b"", notice.encode())

    def _warn_not_shared(self, address: Address, store: internal_pb2.StoreName) -> None:
        unused = "The executor {}:{} is not used".format(*address)
        if self._config.join:
            self._warnings.add("A joined group cannot use shared executors", unused)
        elif store.identity and self.store.identity:
            self._counts["statuses_of_other_stores"] += 1
            self._warnings.add(
                "Groups with different stores cannot share executors",
                f"{unused}, because its store is {store.address[:100]}. Start both groups with the same "
                "--kvs, or use --join in place of executor.scheduler_ips.",
            )

    # --- the processes of Cloudburst executors ---

    def follow_ports(self, now: float, reporting: Address | None = None) -> None:
        """Handle what has happened to the connections to Cloudburst executors.

        `reporting` is an executor whose status has just arrived.
        """
        for address, state in [*self._out.ports.changes()]:
            if state is BROKEN:
                self._table.set_cut_off(address, is_cut_off=True)
            elif state is OPEN:
                self._table.set_cut_off(address, is_cut_off=False)
            elif state is GONE:
                is_back = address == reporting or self._out.ports.states.get(address) is OPEN
                self._on_gone(address, now, has_successor=is_back)

    def _look_for_restart(self, address: Address, message: internal_pb2.ThreadStatus, now: float) -> None:
        """Detect from a status that a Cloudburst executor has restarted."""
        self.follow_ports(now, address)
        executor = self._table.executors.get(address)
        had_functions = executor is not None and executor.listed and not executor.unpinned
        if had_functions and not (message.functions or message.process):
            self._table.restarts(address, now)  # it loses functions in no other way
            self._owner.handed_over.on_executor_may_have_ended(address)
        self._table.set_cut_off(address, is_cut_off=False)

    def _on_gone(self, address: Address, now: float, *, has_successor: bool) -> None:
        """Note that the process of a Cloudburst executor has ended, and let its pins move."""
        self._silent.pop(address, None)
        self._unpins.forget(address)
        self._out.give_up(address)
        self._on_ended(address, now, has_successor=has_successor)
        if address in self._table.executors:
            self._table.restarts(address, now)
            self._events.add(ExecutorEnded(address, now), urgent=True)
        else:
            self._forget_port(address)

    def _on_ended(self, address: Address, now: float, *, has_successor: bool) -> None:
        """Note the end of a process. If the next one is already there, it may have got the latest calls."""
        if has_successor:
            self._owner.handed_over.on_executor_may_have_ended(address)
        else:
            self._owner.handed_over.on_executor_ended(address, now)

    def _forget_port(self, address: Address) -> None:
        """Stop watching an executor that is not in the table, unless a peer may add it again."""
        if address not in self._listed_at:
            self._out.ports.forget(address)

    def on_restored(self, now: float) -> None:
        """Apply the executor deaths that were reported while the journal was being replayed."""
        self._reports_due_at = now + self._config.scheduler.executor_timeout_s
        for (ip, number), session in self._owner.sessions.by_address.items() if self.is_group_start else ():
            is_here = ip == self._config.host
            if is_here and number < self._config.executors_on_host:
                # Its successor may start long after this process, and knows which of its calls have run.
                session.alive_at = now + self._config.start_timeout_s
            elif (
                is_here
                and number >= FIRST_PLACED
                and not self._config.ray_address
                and (ip, number) not in self._table.native
            ):
                # It has ended with the earlier cluster. Ray does not report that, and starts no successor.
                self._verdicts.setdefault((ip, number), 0)
        for address, pid in self._verdicts.items():
            self._owner.sessions.on_died(address, pid, now)
        with_calls = self._owner.handed_over.executors()
        for address in sorted(with_calls - self._table.executors.keys()):
            self._silent[address] = now  # it may have gone while no Ingress was there
        for address in sorted({*self._table.native, *self._owner.sessions.by_address}):
            self._owner.sessions.ask_for_status(address)

    def _status_of(self, message: internal_pb2.ThreadStatus, message_bytes: int) -> Status:
        """Check a status message, and convert it. Raises BadMessageError or NoResourcesError."""
        ip, tid, listed, utilization = message.ip, message.tid, message.functions, message.utilization
        if (ip, tid) not in self._table.executors:
            check_executor_address(ip, tid)
            if (known := len(self._table.executors)) >= self._config.constants.max_executors:
                raise NoResourcesError(f"the limit of {known} executors is reached")
        if message.kind and message.kind not in self._config.kinds and not kinds.is_release(message.kind):
            raise BadMessageError(kinds.unknown(message.kind, self._config.kinds))
        if len(listed) > MAX_FUNCTIONS:
            raise BadMessageError(f"a status lists too many functions: {len(listed)}")
        functions = tuple(listed)
        if message_bytes > self._max_name_bytes:  # functions whose names are too long cannot be called
            functions = tuple(name for name in functions if not is_too_long(name, self._max_name_bytes))
        if not 0.0 <= utilization <= 1.0:
            utilization = 1.0 if utilization > 1.0 else 0.0  # NaN becomes 0
        return Status(
            ip, tid, functions, utilization, message.running or message.serves_ours, kinds.of_status(message),
            message.process, bool(message.session), tuple(message.labels.items()),
        )  # fmt: skip

    def _apply_status(self, status: Status, now: float) -> None:
        end = self._table.missed_end(status)
        if end is not None:
            self._apply_status(end, now)
        changed = self._table.on_status(status, now)
        self._unpins.send_if_idle(status.address, now)
        if status.running:
            self._silent.pop(status.address, None)
        elif status.address in self._out.ports.states:  # it finishes its calls, and its port shows its exit
            self._silent.setdefault(status.address, now)
        elif changed or not self._startup.is_restored:
            self._out.give_up(status.address, DEPART_FLUSH_MS)
        if changed and not status.running:
            self._owner.handed_over.on_executor_may_have_ended(status.address)
        if changed:
            self._events.add(StatusReceived(status, now), urgent=not status.running)
        self._counts["statuses"] += 1

    def on_pin_accept(self, body: bytes, now: float) -> None:
        answer = parse(cb.GenericResponse, body)
        address, function = parse_answer_name(answer.response_id)
        if answer.success and address in self._table.executors:
            self._table.pinned(address, function, now, named=True)
        reason = "".join(answer.reasons[:1])[: self._max_name_bytes]
        self._events.add(PinAnswered(answer.success, answer.response_id, reason), urgent=True)

    def remove_silent(self, now: float) -> None:
        """Remove the executors that have been silent for too long.

        Cloudburst executors do not report while a function runs, so they get more time to finish their calls.
        For the calls of native executors see `core/calls/sessions.py`.
        """
        self._probe_busy(now)
        for address in self._table.remove_silent(now, self._config.constants.heartbeat_s):
            log.warning("executor=%s:%d missed its heartbeats and is removed", *address)
            self._silent[address] = now
            self._unpins.send(address, now)
            self._events.add(ExecutorTimedOut(address, now))
            self._out.give_up(address)
            if self._out.ports.states.get(address) is not OPEN:
                self._forget_port(address)
        self._unpins.tick(now)
        for address, since in list(self._silent.items()):
            if now - since >= self._config.scheduler.silent_call_timeout_s:
                del self._silent[address]
                if address not in self._table.executors:  # one that has departed still has its sockets
                    self._out.give_up(address)
                self._forget_port(address)
                self._owner.handed_over.on_executor_timed_out(address, now)
        for address in [address for address, at in self._listed_at.items() if now - at >= LISTED_S]:
            del self._listed_at[address]
            if address not in self._table.executors and address not in self._silent:
                self._forget_port(address)
        self._owner.handed_over.expire(now, self._is_silent)

    def _is_silent(self, address: Address) -> bool:
        executor = self._table.executors.get(address)
        return address in self._silent or (executor is not None and executor.alive_at > executor.last_seen)

    def has_peer(self, now: float) -> bool:
        """Return whether executors may have calls of another scheduler."""
        return now - self._peer_seen_at < self._config.scheduler.silent_call_timeout_s

    def _probe_busy(self, now: float) -> None:
        """Probe the silent Cloudburst executors that may be running a call, of this scheduler or of a peer.

        One that greets keeps its pins. Moving them would lose their state, and the unpin would end its calls.
        """
        limits = self._config.scheduler
        for address in sorted(self._table.cloudburst):
            executor = self._table.executors[address]
            silent_s = now - executor.last_seen
            if executor.alive_at > executor.last_seen and silent_s >= limits.silent_call_timeout_s:
                # Its function is stuck. Without probes, it is removed, too.
                self._owner.handed_over.on_executor_timed_out(address, now)
            elif min(silent_s, now - executor.alive_at) >= limits.executor_timeout_s / 2:
                has_calls = self._owner.handed_over.last_sent_at(address) > -math.inf
                if has_calls or self.has_peer(now):
                    self._owner.effects.probes.append(address)

    # --- from the sender ---

    def flush(self, now: float) -> None:
        """Send the messages of this turn, and handle those that could not be sent."""
        for outcome, address, kind, message in self._out.flush(now):
            if outcome is SendOutcome.DROPPED:
                self._on_unsent(kind, message)
            elif outcome is SendOutcome.HAS_CAPACITY:
                self._table.relieve(address)
                self._events.add(SendsResumed(address))
            else:
                self._table.suspect(address, full=outcome is SendOutcome.FULL)
                self._events.add(SendsBlocked(address))
            if outcome is SendOutcome.FULL:
                self._counts["full"] += 1
                self._counts.warn(
                    "an executor is temporarily excluded from scheduling",
                    "the send queue to {}:{} is full".format(*address),
                )

    def _on_unsent(self, kind: str, message: bytes) -> None:
        """Store an error for a call or a schedule that the sender has dropped.

        Other messages have no caller.
        """
        if kind == CALL:
            to = Destination.of_call(cb.FunctionCall.FromString(message))
        elif kind == SCHEDULE:
            to = Destination.of_error(cb.DagSchedule.FromString(message))
        else:
            return
        reason = "the send queue to its executor was full; it may have run"
        self._owner.effects.fallbacks.append((to, failure(reason, cb.NO_RESOURCES)))

    # --- from other actors ---

    def send_pins(self, sends: list[SendPin | SendUnpin], now: float) -> None:
        """Send the Policy's pins and unpins.

        Executors that have left in the meantime are skipped, because their successors must not get them.
        """
        for send in sends:
            address = send.address
            if self._table.has_left(address):
                continue
            if isinstance(send, SendUnpin):
                self._unpins.add(address, send.function, now)
                self._table.unpinned(address, send.function)
            else:
                self._unpins.before_pin(address, send.function, now)
                self._table.pin_sent(address)
                message = internal_pb2.PinFunction(
                    name=send.function,
                    response_address=self._config.address,
                    batching=send.batching,
                    request=send.request,
                )
                self._out.put(address, "pin", message.SerializeToString())

    def died(self, address: Address, will_restart: bool, pid: int, now: float) -> None:
        """Handle the end of an executor's process. `will_restart` says if Ray restarts it. `pid` may be 0."""
        executor, session = self._table.executors.get(address), self._owner.sessions.by_address.get(address)
        if not will_restart:
            self._owner.blobs.on_no_restart(address)
            self._owner.sessions.on_died(address, 0, now)  # whichever process has reported last
        # Only the successor knows why the process has ended, and which of several runs had started. On a busy
        # machine the successor may be slow. If another machine has failed, no successor comes.
        if will_restart and address[0] == self._config.host:
            self._owner.sessions.on_alive(address, now)  # the successor gets a whole time-out
        elif will_restart and executor is not None and len(executor.runs) > 1:
            self._owner.sessions.on_died(address, pid, now, is_patient=True)
        else:
            self._owner.sessions.on_died(address, pid, now)
            if not self._startup.is_restored:
                self._verdicts[address] = pid
        if executor is not None and will_restart and session is not None and pid not in (0, session.pid):
            executor.awaiting_status = (
                True  # the next process has reported first: only the Policy must start again
            )
        elif executor is not None:
            self._table.relieve(address)
            (self._table.died if will_restart else self._table.remove)(address)
            self._out.give_up(address)
            self._on_ended(address, now, has_successor=will_restart)

    def on_probed(self, address: Address, now: float, *, has_greeted: bool) -> None:
        """Handle the answer to a probe: the executor's greeting, or else its machine's refusal."""
        self._owner.blobs.on_machine_alive(address[0], now)
        if has_greeted:
            self._owner.sessions.on_alive(address, now)
            if self._table.on_busy(address, now):
                self._events.add(SendsBlocked(address))  # it would not answer a pin

    def retire(self, address: Address, now: float, *, yields: bool = False) -> bool:
        """Send an executor no further calls before it leaves.

        Return False if it has work, or if its machine has results that would be lost. Also return False if
        its first status may be on the way, because that status would make it count as staying.

        An executor that `yields` to another kind gets no new work meanwhile, so a later request succeeds.
        """
        executor, owner = self._table.executors.get(address), self._owner
        if executor is not None and yields:
            self._table.let_finish(executor, now)
        if executor is not None and (_open_runs(executor) or executor.reported_depth):
            return False
        if owner.dispatcher.sizes.is_concerned(address[0]):  # a large call may hold it idle
            return False
        needed = (each for inputs in owner.inputs.of.values() for each in inputs)
        session = owner.sessions.by_address.get(address)
        if session is None:
            if now < self._reports_due_at or owner.blobs.would_lose(address[0]):
                return False
        elif session.calls or not owner.blobs.try_retire(session, needed, now):
            return False
        self._table.suspect(address, full=True)
        return True

    def merge_locations(self, locations: list[tuple[str, Address]], now: float, sender: str = "") -> None:
        """Replace what a peer says about the functions of executors, within the limits for their numbers.

        A Cloudburst scheduler lists a killed executor for ever, so the executor's port decides.
        """
        self._peer_seen_at = now
        listed: dict[Address, list[str]] = {}
        for function, address in locations:
            if not is_too_long(function, self._max_name_bytes):
                listed.setdefault(address, []).append(function)
        accepted = []
        for address, functions in listed.items():
            if self._may_be_listed(address):
                self._listed_at[address] = now
                self._out.ports.on_listed(address)
                if self._out.ports.states[address] is not GONE:
                    self._silent.pop(address, None)
                    accepted += [(function, address) for function in functions[:MAX_FUNCTIONS]]
        for address in self._table.merge_locations(accepted, now, sender):
            if self._out.ports.states.get(address) is not GONE:
                self._silent[address] = now

    def _may_be_listed(self, address: Address) -> bool:
        """Return whether peers decide which functions an executor has."""
        if (known := self._table.executors.get(address)) is not None:
            return not known.reported
        try:
            check_executor_address(*address)
        except BadMessageError:
            return False
        number = len(self._table.executors) + len(self._listed_at)
        has_capacity = address in self._listed_at or number < self._config.constants.max_executors
        return has_capacity and not self._table.has_left(address)

    def set_retired(self, pins: frozenset[tuple[Address, str]]) -> None:
        """Set the functions that Cloudburst executors hold only for deleted DAGs."""
        self._table.retired = pins

    def set_cached_keys(self, keys: dict[str, list[str]]) -> None:
        """Set the store keys that are cached at each IP address."""
        for ip, cached in keys.items():
            self._table.cached_keys.set(ip, cached)

    # --- reports ---

    def describe_executors(self, now: float) -> list[dict[str, Any]]:
        return [_describe(executor, now) for _, executor in sorted(self._table.executors.items())]


def _describe(executor: Executor, now: float) -> dict[str, Any]:
    return {
        "address": executor.name,
        "ip": executor.ip,
        "tid": executor.tid,
        "type": kinds.label(executor.kind),
        "functions": sorted(executor.functions),
        "free": executor.free or executor.has_capacity,
        "overloaded": executor.overloaded,
        "open_runs": _open_runs(executor),
        "utilization": round(executor.utilization, 3),
        "labels": dict(executor.labels),
        "recent_calls": executor.recent,
        "last_status_s": round(now - executor.last_seen, 1),
    }


def _open_runs(executor: Executor) -> int:
    return len(executor.runs) + executor.others + executor.foreign_runs
