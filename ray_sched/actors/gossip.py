"""The Gossip actor, which tells other schedulers that this group is live, and what has changed.

In each period it looks for peers in the configuration, at the management node, and in this Ray cluster, and
sends them an update. It also sends one to the groups that other members have named
(`core/catalog/members.py`). An update names the DAGs, the locations of functions, and the version of this
group's latest change of the catalog. After a change, native groups get the version at once. They read the
change itself from the store.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections import Counter
from typing import Any, Final

import zmq

from ray_sched.cluster import names
from ray_sched.cluster.actor_client import ActorClient
from ray_sched.cluster.actor_process import prepare_process
from ray_sched.cluster.messages import GossipState
from ray_sched.cluster.metrics_publisher import MetricsPublisher
from ray_sched.config import Config
from ray_sched.core.catalog.members import MAX_PEERS, PeerTable, Roster, is_same_store
from ray_sched.core.catalog.peers import dags_in, locations_in, status_message
from ray_sched.errors import RaySchedError
from ray_sched.observe.metrics import Sample
from ray_sched.ray_access import named_actors
from ray_sched.wire import internal_pb2, ports, shared_pb2
from ray_sched.wire.codec import parse
from ray_sched.wire.curve import Keys
from ray_sched.wire.sockets import Channels, new_context
from ray_sched.wire.versions import PROTOCOL, UNNUMBERED, mismatch

log = logging.getLogger(__name__)

MGMT_TIMEOUT_S: Final = 0.5
POLL_S: Final = 0.02
"""The least time between two updates. Changes within it share one."""
STARTING_S: Final = 0.2
"""The period until the Scheduler has answered for the first time."""


class GossipActor:
    def __init__(self, config: Config) -> None:
        prepare_process(config, "gossip")
        self._config = config
        self._scheduler = ActorClient(config.group_name, names.SCHEDULER, unanswered=16)
        self._policy = ActorClient(config.group_name, names.POLICY)
        self._ingress = ActorClient(config.group_name, names.INGRESS)
        self._peers: list[str] = []
        self._in_cluster: dict[str, tuple[str, str]] = {}
        """The other groups of this Ray cluster, each with its address and that of its key-value store."""
        self._counts: Counter[str] = Counter()
        self._updated_at: float | None = None
        """When the last update from a peer came, in seconds of the monotonic clock."""
        self._lock = threading.Lock()
        """Guards `_members`."""
        self._members = PeerTable(config, time.monotonic())
        self._store = internal_pb2.StoreName(address=config.kvs_host)
        self._version = 0
        self._reported = Roster()
        self._said: set[str] = set()
        self._has_news = threading.Event()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="gossip", daemon=True)
        self._thread.start()
        self._metrics = MetricsPublisher(config, "gossip", self.samples)

    def ready(self) -> dict[str, Any]:
        return {"peers_from": self._config.mgmt or "this Ray cluster"}

    def status(self) -> dict[str, Any]:
        return {
            "pid": os.getpid(),
            "peers": self._peers,
            "members": self._listed(),
            "counts": dict(self._counts),
        }

    def _listed(self) -> list[dict[str, Any]]:
        """Return this group and the other members of its system, also dead ones."""
        config, now = self._config, time.monotonic()
        own = {"address": config.address, "is_primary": not config.join, "is_self": True}
        listed = [{**own, "is_live": True, "silent_s": 0.0}]
        with self._lock:
            listed += [
                {
                    "address": peer.address,
                    "is_primary": peer.is_primary,
                    "is_self": False,
                    "is_live": self._members.is_live(peer, now),
                    "silent_s": round(now - peer.heard_at, 1),
                }
                for peer in self._members.peers.values()
                if peer.is_member
            ]
        return sorted(listed, key=lambda member: (not member["is_primary"], member["address"]))

    def stop(self) -> None:
        self._metrics.stop()
        self._stopping.set()
        self._has_news.set()
        self._thread.join(self._config.threads_stop_timeout_s)

    def addresses(self) -> tuple[str, str]:
        """Return the addresses of this group and of its key-value store."""
        return self._config.address, self._config.kvs_host

    def on_update(self, body: bytes) -> None:
        """Take a `SchedulerStatus` that came to port 5008."""
        message = parse(internal_pb2.SchedulerStatus, body)
        self._counts["updates_taken"] += 1
        self._updated_at = time.monotonic()
        sender = message.sender
        if sender.address and not self._on_sender(sender):
            return
        is_from_cloudburst = not sender.address
        if is_from_cloudburst or sender.lists_locations:
            self._ingress.notify("merge_locations", locations_in(message), sender.address)
        if (dags := dags_in(message)) or is_from_cloudburst:
            self._scheduler.notify("learn_dags", dags, is_from_cloudburst)

    def _on_sender(self, sender: internal_pb2.Sender) -> bool:
        """Note that a native group is live. Return False if the rest of its update must be ignored."""
        if sender.protocol != PROTOCOL:
            reason = mismatch("this group", "that peer", sender.protocol or UNNUMBERED, sender.version)
            self._say_once(f"peer={sender.address} is ignored: {reason}")
            return False
        if not is_same_store(sender.store, self._store):
            if self._store.identity and sender.store.identity:
                self._say_once(
                    f"peer={sender.address} is ignored, because it has another store, at "
                    f"{sender.store.address}: start one of the groups with --join"
                )
            return False
        with self._lock:
            before = self._members.peers.get(sender.address)
            if self._members.on_update(sender, time.monotonic()):
                self._has_news.set()
            peer = self._members.peers.get(sender.address)
        if peer is None:
            return False
        if before is None or before.catalog_version != peer.catalog_version:
            self._scheduler.notify("catch_up_soon")
        if not (peer.is_member or sender.is_joined):
            self._say_once(
                "this group has a peer that has not joined it: each has its own jobs, idempotency keys, "
                "locks, limits, schedules and apps; start one with --join to share them"
            )
        return not (peer.is_member or sender.is_joined or self._config.join)  # members have their own pins

    def _say_once(self, warning: str) -> None:
        if warning not in self._said and len(self._said) < MAX_PEERS:
            self._said.add(warning)
            log.warning("%s", warning)

    def announce(self, version: int) -> None:
        """From the Scheduler: this group has changed the catalog."""
        self._version = version
        self._has_news.set()

    def samples(self) -> list[Sample]:
        samples = [Sample("peers", len(self._peers))]
        for direction in ("taken", "sent", "unsent"):
            samples.append(Sample("gossip_updates", self._counts[f"updates_{direction}"], (direction,)))
        if self._updated_at is not None:
            samples.append(Sample("gossip_age_seconds", time.monotonic() - self._updated_at))
        return samples

    # --- updates to peers ---

    def _run(self) -> None:
        context = new_context()
        out = Channels(context, MAX_PEERS, keys=Keys.of_group(self._config.security.curve))
        due_at = 0.0
        while not self._stopping.wait(POLL_S):
            self._has_news.wait(max(0.0, due_at - time.monotonic()))
            self._has_news.clear()
            try:
                if is_due := time.monotonic() >= due_at:
                    due_at = time.monotonic() + self._config.gossip.period_s
                    self._peers = self._find_peers(context)
                    self._send_updates(out)
                    if not self._store.identity:
                        due_at = min(due_at, time.monotonic() + STARTING_S)
                elif not self._stopping.is_set():
                    self._send_news(out)
                self._report_members(repeats=is_due)
            except Exception:  # Ray raises many kinds of errors while its cluster has a problem
                log.exception("cannot send updates to the other schedulers")
        out.close()
        context.destroy(0)

    def _find_peers(self, context: zmq.Context[zmq.Socket[bytes]]) -> list[str]:
        hosts = {*map(self._config.ports.address, self._config.gossip.peers), *self._hosts_of_groups()}
        hosts.update(self._config.scheduler_ips)
        with self._lock:
            hosts.update(self._members.addresses(time.monotonic()))
        if self._config.mgmt:
            try:
                hosts.update(_ask_management(context, ports.tcp(self._config.mgmt, ports.MGMT_SCHEDULERS)))
            except RaySchedError as error:
                self._counts["management_silent"] += 1
                log.warning("keeping the known peers: %s", error)
                hosts.update(self._peers)
        return sorted(hosts - {"", self._config.address})[:MAX_PEERS]

    def _hosts_of_groups(self) -> list[str]:
        """Return the addresses of the groups of this Ray cluster that have the same key-value store.

        The functions and DAGs of others are different ones, even if they have the same names.
        """
        groups = {group for group, roles in named_actors.roles_by_group().items() if names.GOSSIP in roles}
        groups.discard(self._config.group_name)
        self._in_cluster = {group: known for group, known in self._in_cluster.items() if group in groups}
        for group in groups - self._in_cluster.keys():
            try:
                client = ActorClient(group, names.GOSSIP)
                timeout_s = self._config.constants.answer_timeout_s
                self._in_cluster[group] = client.get("addresses", timeout_s=timeout_s)
            except RaySchedError as error:
                log.info("group=%s did not return its address: %s", group, error)
        return [host for host, store in self._in_cluster.values() if store == self._config.kvs_host]

    def _send_updates(self, out: Channels) -> None:
        """Send each peer an update. Members have their own pins, and get no DAGs and locations."""
        with self._lock:
            members = {self._config.join, *self._members.members(time.monotonic())}
        body = self._read_state(with_dags=not members.issuperset(self._peers))
        if body is None:
            self._send_news(out)  # the group is live all the same
            return
        for host in self._peers:
            self._send(out, host, b"" if host in members else body)

    def _read_state(self, *, with_dags: bool) -> bytes | None:
        """Return the DAGs and locations for an update; None if the other actors do not answer."""
        timeout_s = self._config.constants.answer_timeout_s
        try:
            state: GossipState | None = self._scheduler.get("gossip_state", with_dags, timeout_s=timeout_s)
            locations = self._policy.get("locations", timeout_s=timeout_s) if with_dags else []
        except RaySchedError as error:
            if self._peers and self._store.identity:
                log.warning("the updates to the other schedulers are incomplete: %s", error)
            return None
        if state is None:
            return None
        self._store = internal_pb2.StoreName(address=self._config.kvs_host, identity=state.store_id)
        self._version = state.catalog_version
        message = status_message(state.dags, locations, self._config.ports.threads)
        message.sender.lists_locations = with_dags  # `_send` adds the sender's other fields
        return message.SerializeToString()

    def _send_news(self, out: Channels) -> None:
        """Send the native groups an update without DAGs and locations."""
        with self._lock:
            hosts = self._members.addresses(time.monotonic())
        for host in hosts:
            self._send(out, host, b"")

    def _send(self, out: Channels, host: str, body: bytes) -> None:
        with self._lock:
            sender = self._members.sender(host, self._store, self._version, time.monotonic())
        body += internal_pb2.SchedulerStatus(sender=sender).SerializeToString()
        try:
            is_sent = out.send(ports.tcp(host, ports.SCHEDULER_UPDATE), body)
        except RaySchedError as error:
            log.warning("cannot send an update to peer=%s: %s", host, error)
            is_sent = False
        self._counts["updates_sent" if is_sent else "updates_unsent"] += 1

    def _report_members(self, *, repeats: bool) -> None:
        """Send the other actors who is live. They may have restarted, so each period repeats that."""
        now = time.monotonic()
        with self._lock:
            roster = self._members.roster(now)
        if repeats or roster != self._reported:
            self._reported = roster
            self._scheduler.notify("set_roster", roster)
            self._ingress.notify("set_members", tuple(sorted([self._config.address, *roster.members])))


def _ask_management(context: zmq.Context[zmq.Socket[bytes]], address: str) -> list[str]:
    """Return the schedulers that the management node knows. Raises RaySchedError."""
    with context.socket(zmq.REQ) as socket:
        socket.linger = 0
        socket.rcvtimeo = socket.sndtimeo = int(MGMT_TIMEOUT_S * 1000)
        socket.connect(address)
        try:
            socket.send(b"")
            return list(parse(shared_pb2.StringSet, socket.recv()).keys)
        except zmq.ZMQError as error:
            raise RaySchedError(f"{address} did not respond within {MGMT_TIMEOUT_S:g} s ({error})") from error
