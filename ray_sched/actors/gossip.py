"""The Gossip actor, which exchanges DAGs and the locations of functions with other schedulers.

In each period it looks for peers in the configuration, at the management node, and in this Ray cluster, and
sends them an update.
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
from ray_sched.cluster.metrics_publisher import MetricsPublisher
from ray_sched.config import Config
from ray_sched.core.catalog.peers import dags_in, locations_in, status_message
from ray_sched.errors import RaySchedError
from ray_sched.observe.metrics import Sample
from ray_sched.wire import internal_pb2, ports, shared_pb2
from ray_sched.wire.codec import parse
from ray_sched.wire.curve import Keys
from ray_sched.wire.sockets import Channels, new_context

log = logging.getLogger(__name__)

MAX_PEERS: Final = 1_000
MGMT_TIMEOUT_S: Final = 0.5


class GossipActor:
    def __init__(self, config: Config) -> None:
        prepare_process(config, "gossip")
        self._config = config
        self._scheduler = ActorClient(config.group_name, names.SCHEDULER)
        self._policy = ActorClient(config.group_name, names.POLICY)
        self._ingress = ActorClient(config.group_name, names.INGRESS)
        self._peers: list[str] = []
        self._groups: dict[str, tuple[str, str]] = {}
        """The other groups of this Ray cluster, each with its address and that of its key-value store."""
        self._counts: Counter[str] = Counter()
        self._updated_at: float | None = None
        """When the last update from a peer came, in seconds of the monotonic clock."""
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="gossip", daemon=True)
        self._thread.start()
        self._metrics = MetricsPublisher(config, "gossip", self.samples)

    def ready(self) -> dict[str, Any]:
        return {"peers_from": self._config.mgmt or "this Ray cluster"}

    def status(self) -> dict[str, Any]:
        return {"pid": os.getpid(), "peers": self._peers, "counts": dict(self._counts)}

    def stop(self) -> None:
        self._metrics.stop()
        self._stopping.set()
        self._thread.join(self._config.threads_stop_timeout_s)

    def addresses(self) -> tuple[str, str]:
        """Return the addresses of this group and of its key-value store."""
        return self._config.address, self._config.kvs_host

    def on_update(self, body: bytes) -> None:
        """Take a `SchedulerStatus` that came to port 5008."""
        message = parse(internal_pb2.SchedulerStatus, body)
        self._counts["updates_taken"] += 1
        self._updated_at = time.monotonic()
        if locations := locations_in(message):
            self._ingress.notify("merge_locations", locations)
        if dags := dags_in(message):
            self._scheduler.notify("learn_dags", dags)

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
        while not self._stopping.wait(self._config.gossip.period_s):
            try:
                self._peers = self._find_peers(context)
                if self._peers:
                    self._send_updates(out)
            except Exception:  # Ray raises many kinds of errors while its cluster has a problem
                log.exception("cannot send updates to the other schedulers")
        out.close()
        context.destroy(0)

    def _find_peers(self, context: zmq.Context[zmq.Socket[bytes]]) -> list[str]:
        hosts = {*map(self._config.ports.address, self._config.gossip.peers), *self._hosts_of_groups()}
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
        groups = {group for group, roles in names.roles_by_group().items() if names.GOSSIP in roles}
        groups.discard(self._config.group_name)
        self._groups = {group: known for group, known in self._groups.items() if group in groups}
        for group in groups - self._groups.keys():
            try:
                client = ActorClient(group, names.GOSSIP)
                timeout_s = self._config.constants.answer_timeout_s
                self._groups[group] = client.get("addresses", timeout_s=timeout_s)
            except RaySchedError as error:
                log.info("group=%s did not give its address: %s", group, error)
        return [host for host, store in self._groups.values() if store == self._config.kvs_host]

    def _send_updates(self, out: Channels) -> None:
        timeout_s = self._config.constants.answer_timeout_s
        try:
            dags = self._scheduler.get("dag_functions", timeout_s=timeout_s)
            locations = self._policy.get("locations", timeout_s=timeout_s)
        except RaySchedError as error:
            log.warning("no updates are sent to the other schedulers: %s", error)
            return
        body = status_message(dags, locations, self._config.ports.threads).SerializeToString()
        for host in self._peers:
            try:
                is_sent = out.send(ports.tcp(host, ports.SCHEDULER_UPDATE), body)
            except RaySchedError as error:
                log.warning("cannot send an update to peer=%s: %s", host, error)
                is_sent = False
            self._counts["updates_sent" if is_sent else "updates_unsent"] += 1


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
            raise RaySchedError(f"{address} did not answer within {MGMT_TIMEOUT_S:g} s ({error})") from error
