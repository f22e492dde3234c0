"""The Ingress loop, which serves all ports of the scheduler.

One thread owns the sockets, the table of executors and the queue. Other threads only put functions into its
mailbox.

`_request_table` says who answers each request:

- Calls and jobs are handled here (`CallHandler`).
- Requests about functions, DAGs and apps go to a method of the Scheduler, and their replies come later.

`_listen` has the messages without a reply. Statuses and answers to pins are applied here, and forwarded to
the Policy.
"""

from __future__ import annotations

import logging
import math
import random
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

import zmq

from ray_sched.blobs import shared_files
from ray_sched.blobs.shared_memory import NearMark
from ray_sched.cluster import names
from ray_sched.cluster.actor_client import ActorClient, Worker
from ray_sched.cluster.metrics_publisher import metrics_enabled
from ray_sched.config import Config
from ray_sched.core.calls.programs import Program
from ray_sched.core.executors.executor import Address
from ray_sched.errors import BadMessageError
from ray_sched.ingress.executor_sender import LINGER_MS, ExecutorSender
from ray_sched.ingress.forwarding import EventForwarding, Outlets, ReportForwarding, RequestForwarding
from ray_sched.ingress.handler import CallHandler, Files
from ray_sched.ingress.held_requests import Handle, HeldRequests
from ray_sched.ingress.local_peers import LocalPeers
from ray_sched.ingress.mailbox import Mailbox
from ray_sched.ingress.request_ports import (
    KEEP_ALIVE_PROBES,
    AnyReply,
    Connections,
    Counts,
    Handlers,
    Peer,
    Take,
    push_handler,
    reply_to,
    request_handler,
)
from ray_sched.ingress.result_writer import ResultWriter
from ray_sched.ingress.stalls import Collector, TurnTimer
from ray_sched.ingress.startup import DAGS, EXECUTORS
from ray_sched.journal.runtime_folder import runtime_file
from ray_sched.kvs.key_watch import KeyWatch
from ray_sched.kvs.sqlite_connections import remove_store
from ray_sched.observe.metrics import Histogram, Sample, refusals
from ray_sched.wire import internal_pb2, kinds, message_types, ports
from ray_sched.wire.authentication import Authenticator
from ray_sched.wire.codec import GOODBYE, PROGRAM, Reply, parse, parse_text
from ray_sched.wire.curve import Keys
from ray_sched.wire.local_channels import LocalChannel
from ray_sched.wire.membership import Membership
from ray_sched.wire.readiness import Readiness, Socket, has_message
from ray_sched.wire.sizes import MAX_VALUE_BYTES, Limit
from ray_sched.wire.sockets import KEEP_ALIVE, bind, greets, new_context, refuses, take_message, take_request
from ray_sched.wire.versions import NUMBERED, UNNUMBERED, UNNUMBERED_GREETING, Versions, mismatch

log = logging.getLogger(__name__)

CALL_KINDS: Final = {
    "function": "calls",
    "dag": "dag_calls",
    "queued": "queued_calls",
    "continuation": "continuations",
}
"""The kinds of call in the metrics, and the names of their counters."""
SWEEP_S: Final = 0.05
"""Time between two looks for requests that timed out."""
POLL_S: Final = 0.02
"""Time that the loop waits for messages while something is due. Otherwise it waits for a heartbeat."""
LAST_WRITES_S: Final = 1.0
SMALL: Final = frozenset(port.number for port in ports.SCHEDULER if port.is_small)
PORT_HOLDERS: Final = "another ray_sched or Cloudburst scheduler on this address"


class _Entry(NamedTuple):
    """A request: how the Ingress recognizes it, and who answers it."""

    port: int
    handler: Handle | str
    """A function that runs in the loop, or the name of a method of `SchedulerActor`."""
    type: bytes = b""
    """The second frame of a native request: see `wire/message_types.py`."""
    prefix: bytes = b""
    body: bytes | None = None
    """A request without a type has the first entry of its port whose `prefix` and `body` match."""
    needs_primary: bool = False


class IngressLoop:
    def __init__(self, config: Config, on_failure: Callable[[], None], is_restart: bool = False) -> None:
        """Bind all ports. Raises PortTakenError, ConfigError.

        `on_failure` is called if the loop ends without `stop`.
        """
        self._config = config
        self.counts = Counts()
        self._on_failure = on_failure
        self.mailbox: Mailbox[Callable[[float], None]] = Mailbox()

        group = config.group_name
        self._scheduler = ActorClient(group, names.SCHEDULER)
        self._policy = ActorClient(group, names.POLICY)
        self._stats = ActorClient(group, names.STATS)
        self._gossip = ActorClient(group, names.GOSSIP, unanswered=64)
        self._worker = Worker("ingress")
        self._gossip_worker = Worker("gossip", waiting=64)

        self._state_requested_at = float("-inf")
        self._versions = str(Versions.here())
        self._store_address = config.kvs_host.encode()
        """The reply to each connect request."""
        self._stopping = threading.Event()
        self._has_written_jobs = False
        self._turns = Histogram("turn")
        self._timer = TurnTimer()
        self._held = HeldRequests()
        self.collector: Collector | None = None
        """Controls Python's garbage collection. Set this only if the Ingress has the process to itself."""

        self._context = new_context()
        self._keys = Keys.of_group(config.security.curve, functions_call=config.security.functions_call)
        self._authenticator = Authenticator(self._context, self._keys, config.user_ids)
        self.out = ExecutorSender(self._context, config.ports, self.counts.drop, self._keys)
        self._events = EventForwarding(self._policy, self._worker, self.mailbox, self.counts.drop)
        self._handlers: Handlers = {}
        self._near = NearMark(ports.tcp(config.address, ports.FUNCTION_CALL), config.security.curve)
        try:
            sockets = {port: self._bound(port) for port in ports.SCHEDULER}
            self._near.renew()
            now = time.monotonic()
            # The files belong to the process that has the ports, so they are opened after binding.
            self._files = Files.open(partial(runtime_file, config), config)
            # Otherwise the jobs are in the store's file, or in a durable one.
            self._has_own_file = not config.has_own_store and not config.kvs.path
            if self._has_own_file and not is_restart:
                remove_store(self._files.jobs.path)
            if config.paused and not is_restart:
                self._files.start_paused.touch()
            outlets = Outlets(self.out, self._events, self.counts, self.mailbox.put)
            self.calls = calls = CallHandler(config, self, outlets, self._files, random.SystemRandom(), now)
            self.writer = ResultWriter(config, self.mailbox.put, calls.owner.results.on_written)
            self.key_watch = KeyWatch(
                self.writer.kvs, lambda keys: self.mailbox.put(partial(calls.owner.on_stored, keys))
            )
        except BaseException:
            self._close()
            raise
        self.executors = calls.executors
        self.executors.is_group_start = not is_restart
        self._forwarding = RequestForwarding(
            config.constants.request_timeout_s,
            self._scheduler,
            self.mailbox,
            self.counts,
            calls.answer,
            calls.history,
            calls.on_registered,
        )
        self._reports = ReportForwarding(self._stats, self._worker, self.mailbox, self.reply)
        self._readiness = Readiness((), self.mailbox.waker)
        self._local_peers = LocalPeers(self._readiness, self._handlers, self.out.local)
        for port, socket in sockets.items():
            (self._serve if port.has_replies else self._listen)(port.number, socket)
        self._thread = threading.Thread(target=self._run, name="ingress-loop", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def drain(self, now: float, left_s: float) -> int | None:
        """See `CallHandler.drain`. A member also waits for the requests that its Scheduler still has."""
        running = self.calls.drain(now, left_s)
        return None if not running and self._forwarding and self.calls.has_other_members else running

    def stop(self) -> None:
        """Stop the loop, and return when its ports are free. Any thread may call it."""

        def end(now: float) -> None:
            self.calls.stop(now)
            self._stopping.set()

        self.mailbox.put(end)
        self._thread.join(self._config.threads_stop_timeout_s)
        self._forwarding.close()
        self._worker.close()
        self._gossip_worker.close()
        self._files.journal.close(keep=bool(self._config.kvs.path) and not self._has_written_jobs)
        if self._has_own_file:
            remove_store(self._files.jobs.path)
        # A persistent store still has the holds of these programs, so the next Ingress has to see their end.
        self._files.programs.close(forget=not self._config.kvs.path)

    def status(self, now: float) -> dict[str, Any]:
        """Return the Ingress's part of `ray-sched status`."""
        return {
            "counts": dict(self.counts),
            "executors": self.executors.describe_executors(now),
            "waiting_requests": len(self._forwarding),
            "held_messages": self.out.held,
            "loop_cpu_s": round(self._timer.total_s, 3),
            "longest_turn_s": round(self._timer.longest_s, 3),
            **self.calls.status(now),
        }

    def samples(self) -> Iterator[Sample]:
        """Return the metrics. Any thread may call it."""
        counts = dict(self.counts)
        for kind, key in CALL_KINDS.items():
            yield Sample("calls", counts.get(key, 0), (kind,))
        yield Sample("forwarded", counts.get("forwarded", 0))
        yield from refusals(counts)
        yield Sample("errors", counts.get("failed", 0), ("failed",))
        dropped = sum(number for key, number in counts.items() if key.startswith("dropped_"))
        yield Sample("errors", dropped, ("dropped",))
        yield from self._turns.samples()
        yield from self._forwarding.took.samples()
        yield Sample("waiting_requests", len(self._forwarding))
        yield Sample("waiting_calls", self.calls.waiting_calls)
        for labels, value in self.calls.outlier_gauges.items():
            yield Sample("outliers", value, labels)
        yield from self.calls.jobs.samples(time.monotonic())

    # --- who handles which message ---

    def _request_table(self) -> list[_Entry]:
        """Return all requests of the wire protocol. `when_serving` defers one until the start is over."""
        requests, jobs, when_serving = self.calls.requests, self.calls.jobs, self.calls.startup.when_serving
        native = partial(_Entry, ports.FUNCTION_CALL)
        # A call's acceptance comes with the next sweep, unless it waits for the start or for the disk.
        submit = self._held.following(requests.on_submit) if self._config.kvs.path else requests.on_submit
        return [
            _Entry(ports.CONNECT, self._on_program, prefix=PROGRAM),
            _Entry(ports.CONNECT, self._on_goodbye, prefix=GOODBYE),
            _Entry(ports.CONNECT, self._on_native_connect, prefix=NUMBERED),
            _Entry(ports.CONNECT, self._on_unnumbered_connect, body=UNNUMBERED_GREETING),
            _Entry(ports.CONNECT, lambda *_: self._store_address),
            _Entry(ports.FUNCTION_CREATE, "on_create_function"),
            _Entry(ports.FUNCTION_CALL, when_serving(requests.on_call)),
            _Entry(ports.LIST, "on_catch_up", body=message_types.CATCH_UP),
            _Entry(ports.LIST, "on_list_functions"),
            _Entry(ports.DAG_CREATE, "on_create_dag"),
            _Entry(ports.DAG_CALL, when_serving(requests.on_dag_call)),
            _Entry(ports.DAG_DELETE, "on_delete_dag"),
            native(when_serving(submit, self._held.following), message_types.SUBMIT),
            native(when_serving(requests.on_cancellation), message_types.CANCELLATION),
            native(when_serving(requests.on_credit), message_types.CREDIT),
            native(when_serving(requests.on_confirmation), message_types.CONFIRMATION),
            native(when_serving(requests.on_lookup), message_types.LOOKUP),
            native(when_serving(requests.on_locate), message_types.LOCATE),
            native(when_serving(requests.on_release), message_types.RELEASE),
            native(when_serving(jobs.on_history), message_types.READ_HISTORY),
            native(when_serving(self.calls.holds.on_drop), message_types.DROP_HOLDS),
            native(when_serving(jobs.on_list), message_types.LIST_JOBS, needs_primary=True),
            native(when_serving(jobs.on_retry), message_types.RETRY, needs_primary=True),
            native(when_serving(jobs.on_run_now), message_types.RUN_NOW, needs_primary=True),
            native(when_serving(jobs.on_schedule), message_types.SCHEDULE, needs_primary=True),
            native(when_serving(jobs.on_unschedule), message_types.UNSCHEDULE, needs_primary=True),
            native(when_serving(jobs.on_list_schedules), message_types.LIST_SCHEDULES, needs_primary=True),
            native(when_serving(jobs.on_limit), message_types.SET_LIMIT, needs_primary=True),
            native(when_serving(jobs.on_pause), message_types.SET_PAUSE, needs_primary=True),
            native(when_serving(jobs.on_list_pauses), message_types.LIST_PAUSES, needs_primary=True),
            native("on_app_request", message_types.APPS, needs_primary=True),
            native(self._reports.forward, message_types.REPORT),
        ]

    def _handler_of(self, entry: _Entry) -> Handle:
        if entry.needs_primary and self._config.join:
            return self.calls.requests.refer_to_primary
        handle = entry.handler
        if isinstance(handle, str):
            handle = partial(self._forwarding.forward, handle, entry.port)
        # Native clients are notified while a reply takes long. For calls, the table decides that.
        return handle if entry.type in (b"", message_types.SUBMIT) else self._held.following(handle)

    def _serve(self, port: int, socket: Socket) -> None:
        """Handle the requests of a port."""
        entries = [entry for entry in self._request_table() if entry.port == port]
        typed = {entry.type: self._handler_of(entry) for entry in entries if entry.type}
        *special, (_, usual) = [(entry, self._handler_of(entry)) for entry in entries if not entry.type]

        def by_body(body: bytes, peer: Peer, now: float) -> AnyReply | None:
            for entry, handle in special:
                if body.startswith(entry.prefix) and entry.body in (None, body):
                    return handle(body, peer, now)
            return usual(body, peer, now)

        if port == ports.CONNECT:
            # Such a client takes any reply to its heartbeat as good, and ends its calls only without one.
            typed[UNNUMBERED_GREETING] = lambda *_: None
        socket.setsockopt(zmq.ROUTER_MANDATORY, 1)  # so that replies to peers that are gone are counted
        untyped = by_body if special else usual
        handler = partial(
            request_handler, untyped, self._limit(port), self.counts, self.calls.before_replies, typed=typed
        )
        take: Take = take_request
        if port == ports.CONNECT:
            self._connections = Connections(self._authenticator.disconnections(socket))
            self._add(self._connections.events, self._on_connections_closed)
            take = self._connections.take
        self._add(socket, handler(take))
        if port == ports.FUNCTION_CALL:
            self._listen_locally(port, handler(None))

    def _add(self, socket: Socket, handler: Callable[[Socket, float], bool]) -> None:
        self._handlers[socket] = handler
        self._readiness.add(socket)

    def _listen_locally(self, port: int, serve: Callable[[LocalChannel, float], bool]) -> None:
        if self._keys is None:
            address = ports.tcp(self._config.address, port)
            self._local_peers.listen(address, self._limit(port).hard_bytes, serve)

    def _listen(self, port: int, socket: Socket) -> None:
        """Handle the messages that are pushed to a port."""
        requests, when_serving = self.calls.requests, self.calls.startup.pushed_when_serving
        handlers: dict[int, Callable[[bytes, float], None]] = {
            ports.CALL_QUEUE: when_serving(requests.on_queued_call),
            ports.STATUS: partial(self.executors.on_status, is_over_tcp=True),
            ports.SCHEDULER_UPDATE: self._on_scheduler_update,
            ports.PIN_ACCEPT: self.executors.on_pin_accept,
            ports.CONTINUATION: when_serving(requests.on_continuation),
        }
        limits = self._limit(port), self.counts
        if port == ports.STATUS:
            self._add(self.out.ports.events, self._on_executor_ports)
            self._listen_locally(port, push_handler(port, self.executors.on_status, *limits, None))
        self._add(socket, push_handler(port, handlers[port], *limits, take_message))

    def _bound(self, port: ports.Port) -> Socket:
        return bind(
            self._context,
            zmq.ROUTER if port.has_replies else zmq.PULL,
            self._config.address,
            port.number,
            PORT_HOLDERS,
            max_message_bytes=self._limit(port.number).hard_bytes,
            authenticator=self._authenticator,
            admits=port.admits,
            keep_alive_probes=KEEP_ALIVE_PROBES if port.number == ports.CONNECT else KEEP_ALIVE["KEEPCNT"],
        )

    def _limit(self, port: int) -> Limit:
        if port == ports.STATUS:  # statuses carry the results of native executors
            return Limit(MAX_VALUE_BYTES)
        if port in SMALL:
            return Limit(self._config.constants.max_control_bytes)
        return Limit(self._config.scheduler.max_message_bytes, "scheduler.max_message_bytes")

    # --- the loop ---

    def _run(self) -> None:
        next_sweep = next_tick = next_flush = 0.0
        measured_calls, measured = 0, metrics_enabled(self._config)
        readiness, calls, owner = self._readiness, self.calls, self.calls.owner
        timer, heartbeat_s = self._timer, self._config.constants.heartbeat_s
        sockets: dict[Any, None] = {}
        try:
            while not self._stopping.is_set():
                now = time.monotonic()
                if now >= timer.next_at:  # here, the measurement delays no message
                    timer.between_turns(now)
                # After messages, further ones usually follow, so the parts are asked only after a quiet turn.
                wait_s = min(POLL_S if sockets or self._is_busy() else heartbeat_s, calls.due_at() - now)
                sockets, woken = readiness.wait(wait_s if wait_s > 0 else 0)
                now = time.monotonic()
                if now >= next_tick:
                    calls.read_clock(now)
                if woken:
                    for act in self.mailbox.take():
                        act(now)
                for socket in sockets:
                    if self._handlers[socket](socket, now):
                        readiness.check(socket)
                calls.flush(now)
                if measured and (sent := owner.sender.sent + owner.handover.sent) != measured_calls:
                    self._turns.observe(time.monotonic() - now, sent - measured_calls)  # one reading for all
                    measured_calls = sent
                if now >= self._events.due_at:
                    self._events.send(now)
                if now >= next_sweep:
                    self._forwarding.sweep(now)
                    self.calls.sweep(now)
                    next_sweep = now + SWEEP_S
                if now >= next_tick:
                    self._tick(now)
                    readiness.check_all()  # in case a signal was missed
                    next_tick = now + heartbeat_s
                if now >= next_flush:
                    self._flush_statistics()
                    next_flush = now + self._config.constants.flush_period_s
            self._write_last()
        except BaseException:
            log.exception("the ingress loop exited")
            if not self._stopping.is_set():
                self._on_failure()
        finally:
            self.key_watch.close()
            self.writer.close(0.0)
            self._local_peers.close(LINGER_MS / 1000)
            self.out.close()
            self._readiness.close()
            self.mailbox.close()
            self._close()

    def _tick(self, now: float) -> None:
        self.calls.tick(now)
        self.writer.retry()
        self._near.renew()
        self.calls.flush(now)
        for peer in self._held.waiting_clients(now):
            self.reply(peer, Reply(b""))
        if self.collector is not None:
            self.collector.tick(len(self.calls.owner.table.calls), now)

    def _write_last(self) -> None:
        """Let the store take the last results, and then commit the last changes of jobs."""
        self.calls.jobs.finish_commit()
        self.writer.finish(LAST_WRITES_S)
        now = time.monotonic()
        for act in self.mailbox.take():
            act(now)
        self._has_written_jobs = self.calls.jobs.close(now)
        if (self._config.kvs.path or self._config.join) and self.calls.startup.is_restored:
            self.calls.holds.finish(now)
            self.writer.finish(LAST_WRITES_S)
        self.calls.save()
        self.calls.executors.flush(now)

    def _is_busy(self) -> object:
        """Return whether something is due soon, even if no messages come."""
        has_events = self._events.due_at < math.inf
        return self.calls.is_due or len(self._forwarding) or has_events or self.out.has_work

    def _close(self) -> None:
        """Free the ports."""
        self._near.remove()
        self._authenticator.close()
        self._context.destroy(0)

    # --- requests ---

    def _on_program(self, body: bytes, peer: Peer, now: float) -> AnyReply:
        """Note that a client's program runs, and which connection it has."""
        # the connection's number may be in use again
        self._on_connections_closed(self._connections.events, now)
        words = parse_text("program", body).removeprefix(PROGRAM.decode()).split(" ", 2)
        if len(words) < 3:
            raise BadMessageError(
                "a client announcement needs an id, an address and a name, separated by spaces"
            )
        id, address, name = words
        self.calls.on_program(id, address, name, self._connections.latest, now)
        return self._store_address

    def _on_goodbye(self, body: bytes, peer: Peer, now: float) -> AnyReply:
        self.calls.on_goodbye(parse_text("program", body).removeprefix(GOODBYE.decode()), now)
        return self._store_address

    def _on_native_connect(self, body: bytes, peer: Peer, now: float) -> None:
        """Reply with a second frame, which describes the group. The client compares the protocols."""
        socket, envelope, _ = peer
        self.reply((socket, envelope, True), Reply(self._store_address, self._about()))

    def _on_unnumbered_connect(self, body: bytes, peer: Peer, now: float) -> None:
        """Refuse a client that does not compare protocols.

        It accepts no refusal of this request, but fails at a store address that it cannot parse, and quotes
        that. The description leads its commands to a request that can be refused with the reason. It names no
        primary, or a connected client would wait for that one's return for ever.
        """
        socket, envelope, _ = peer
        reason, address = mismatch("the group", "the client", UNNUMBERED), self._config.address
        self.counts.warn("A client was refused", reason)
        member = Membership(address, group=self._config.group_name)
        about = f"{self._versions} {message_types.ANNA} {member}"
        self.reply((socket, envelope, True), Reply(f"ray_sched: {reason}".encode(), about))

    def _about(self) -> str:
        """Return what the group tells a client about itself."""
        config, executors = self._config, self.calls.table.executors.values()
        # A group that starts no executors may wait for Cloudburst ones.
        starts_native = bool(config.ray_address or config.executors_on_host)
        are_all_native = all(each.takes_runs for each in executors) if executors else starts_native
        present = sum(each.kind == kinds.CPU for each in executors)
        on_host = max(present, config.executors_on_host - config.executor.gpu_count)
        most = config.executor.max_count if config.ray_address else on_host
        users = config.user_ids
        member = Membership(
            config.address,
            config.join,
            self.calls.members,
            self.executors.store.identity,
            config.group_of_apps,
        )
        is_true = {
            message_types.ONLY_NATIVE: are_all_native and config.standalone and config.kvs.host == "embedded",
            str(message_types.ExecutorCounts(present, most, are_all_native)): True,
            message_types.ANNA: config.kvs.host != "embedded",
            message_types.DURABLE: bool(config.kvs.path),
            f"{message_types.MAX_MESSAGE}{config.scheduler.max_message_bytes}": True,
            str(member): True,
            message_types.STOPPING: self.calls.owner.mode.is_draining,
            message_types.USERS + ",".join(map(str, sorted(users))): bool(users),
        }
        return " ".join([self._versions, *(word for word in is_true if is_true[word])])

    def _on_connections_closed(self, events: Socket, now: float) -> bool:
        for connection in self._connections.closed():
            self.calls.programs.closed(connection, now)
        return False

    def _on_executor_ports(self, events: Socket, now: float) -> bool:
        self.executors.follow_ports(now)
        return False

    def reply(self, peer: Peer, reply: Reply) -> None:
        self.calls.save()
        self._held.on_reply(peer, reply.body)
        reply_to(peer, reply, self.counts.drop)
        socket = peer[0]
        if not isinstance(socket, LocalChannel) and has_message(socket):  # sending may consume its signal
            self._readiness.check(socket)

    def _on_scheduler_update(self, body: bytes, now: float) -> None:
        parse(internal_pb2.SchedulerStatus, body)
        if not self._gossip_worker.notify(self._gossip, "on_update", body):
            self.counts.drop("scheduler_update", "other schedulers send more than Gossip can handle")

    # --- other actors ---

    def request_state(self, now: float) -> None:
        if now - self._state_requested_at < self._config.constants.heartbeat_s / 2:
            return
        self._state_requested_at = now

        def on_state(learn: Callable[[Any, float], None], state: object, error: BaseException | None) -> None:
            if state is not None:
                self.mailbox.put(partial(learn, state))

        if DAGS in self.calls.startup.lacks:
            self._worker.ask(self._scheduler, "whole_update", (), partial(on_state, self.calls.learn))
        if EXECUTORS in self.calls.startup.lacks:
            self._worker.ask(self._policy, "known", (), partial(on_state, self.calls.learn_executors))

    def keep_dags(self, names: Sequence[str]) -> None:
        self._worker.notify(self._scheduler, "keep_dags", names)

    def request_releases(self, called: Mapping[str, str]) -> None:
        self._worker.notify(self._scheduler, "make_releases", called)

    def probe(self, address: Address) -> None:
        def probe() -> None:
            layout = self._config.ports
            ip, port = address[0], layout.port(layout.call, address[1])
            if (has_greeted := greets(ip, port)) or refuses(f"tcp://{ip}:{port}"):
                self.mailbox.put(partial(self.executors.on_probed, address, has_greeted=has_greeted))

        threading.Thread(target=probe, name="probe", daemon=True).start()

    def check_programs(self, missing: Sequence[Program]) -> None:
        def check() -> None:
            for program in missing:
                if refuses(program.address):
                    self.mailbox.put(partial(self.calls.programs.refused, program.id))

        threading.Thread(target=check, name="programs", daemon=True).start()

    def write_holds(
        self, needs: dict[str, Collection[str]], ttl_s: int, dropped: Sequence[str],
        then: Callable[[bool, float], None],
    ) -> None:  # fmt: skip
        self.writer.write_holds(needs, ttl_s, dropped, then)

    def remove_abandoned_files(self) -> None:
        threading.Thread(target=shared_files.remove_abandoned, name="abandoned-files", daemon=True).start()

    def _flush_statistics(self) -> None:
        batch = self.calls.owner.stats.arrivals.take()
        if batch is not None:
            self._worker.notify(self._stats, "record", batch)
