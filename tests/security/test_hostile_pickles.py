"""Nothing that a stranger sends is unpickled outside the executors.

Each string and bytes field of each message gets a pickle that leaves a mark when it is read, on each port of
the control plane. The actors run in this process, without executors, so nobody else can read it.
"""

from __future__ import annotations

import itertools
from contextlib import closing
from functools import partial
from pathlib import Path

import psutil
import pytest
import zmq
from google.protobuf.message import Message

from ray_sched.cluster import names
from ray_sched.config import Config
from ray_sched.wire import anna_pb2 as anna
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import internal_pb2 as internal
from ray_sched.wire import message_types, ports, shared_pb2
from ray_sched.wire.relay_protocol import HELLO, WELCOME, RelaySession
from ray_sched.wire.relay_protocol import Message as Relayed
from ray_sched.wire.versions import PROTOCOL
from tests.actors.in_process import group
from tests.addresses import module_addresses
from tests.security.bait import Bait, lattices, payloads, with_bait
from tests.waiting import WAIT_S, eventually
from tests.wire.fakes import LegacyClient, Mailbox, Pusher

HOST, MGMT, NOWHERE, LAST = module_addresses(__name__, 4)
MESSAGES: dict[int, Message] = {
    ports.CONNECT: cb.Value(),
    ports.FUNCTION_CREATE: cb.Function(name="hostile_g", body=b"x"),
    ports.FUNCTION_CALL: cb.FunctionCall(name="hostile_f", response_key="hostile-key"),
    ports.LIST: cb.Value(),
    ports.DAG_CREATE: cb.Dag(name="hostile_new", functions=[cb.Dag.FunctionReference(name="hostile_f")]),
    ports.DAG_CALL: cb.DagCall(name="hostile_dag", function_args={"hostile_f": cb.Arguments()}),
    ports.DAG_DELETE: cb.Value(),
    ports.CALL_QUEUE: cb.FunctionCall(name="hostile_f", source_hint=cb.STORAGE),
    ports.STATUS: internal.ThreadStatus(ip=NOWHERE, tid=1, functions=["hostile_f"], running=True),
    ports.SCHEDULER_UPDATE: internal.SchedulerStatus(dags=["hostile_key"]),
    ports.PIN_ACCEPT: cb.GenericResponse(success=True, response_id=f"{NOWHERE}:1/other"),
    ports.CONTINUATION: cb.Continuation(name="hostile_dag", id="hostile-id", result=b"\n\x01x"),
    ports.KVS_ROUTING: anna.KeyAddressRequest(response_address=f"tcp://{NOWHERE}:9", keys=["k"]),
    ports.KVS_STORAGE: anna.KeyRequest(type=anna.GET, response_address=f"tcp://{NOWHERE}:9"),
}
ANSWERS = (anna.KeyResponse(type=anna.GET), anna.KeyAddressResponse())
"""What the Scheduler and the Policy get at ports of their own."""


def send_typed(bait: Bait, pusher: Pusher) -> None:
    """Send our own requests, and the report of an executor that has some of those calls."""
    header, caller = pb.CallHeader(name="hostile_f"), {"caller": "hostile", "reply_to": f"tcp://{NOWHERE}:9"}
    headers = [*with_bait(header, bait), *[header.SerializeToString()] * len(payloads(bait))]
    batches = [
        pb.Batch(header=each, ids=[f"hostile-{number}"], arguments=[arguments])
        for number, (each, arguments) in enumerate(
            zip(headers, itertools.cycle(with_bait(cb.Arguments(), bait)))
        )
    ]
    requests = {
        message_types.SUBMIT: [pb.Submit(batches=batches).SerializeToString(), *with_bait(pb.Submit(), bait)],
        message_types.CANCELLATION: with_bait(pb.Cancellation(), bait),
        message_types.CREDIT: with_bait(pb.Credit(), bait),
        message_types.CONFIRMATION: with_bait(pb.Confirmation(**caller), bait),
        message_types.LOOKUP: with_bait(pb.Lookup(**caller), bait),
    }
    status = internal.ThreadStatus(
        ip=NOWHERE, tid=2, running=True, session=7, protocol=PROTOCOL, wants_receipt=True
    )
    with (
        zmq.Context() as context,
        context.socket(zmq.REQ) as client,
        context.socket(zmq.PULL) as executor,
    ):
        client.rcvtimeo = executor.rcvtimeo = int(WAIT_S * 1000)
        executor.bind(ports.tcp(NOWHERE, ports.CLASSIC.call + status.tid))
        client.connect(ports.tcp(HOST, ports.FUNCTION_CALL))
        pusher.push(ports.tcp(HOST, ports.STATUS), status.SerializeToString())
        executor.recv_multipart()  # the group knows the executor, and so takes the calls
        for message_type, bodies in requests.items():
            for body in bodies:
                client.send_multipart([body, message_type])
                client.recv_multipart()
        runs: list[int] = []
        for number, value in enumerate(payloads(bait), 1):
            while len(runs) < number:  # a message may have several
                run = pb.Run.FromString(executor.recv_multipart()[0])
                runs += range(run.first, run.first + len(run.ids))
            report = pb.Report(number=number)
            report.outcomes.add(run=runs[number - 1], value=value, stored=value)
            report.progress.add(run=runs[number - 1]).progress.item = value
            news = internal.ThreadStatus(last_run=runs[-1], reports=[report])
            pusher.push(ports.tcp(HOST, ports.STATUS), status.SerializeToString() + news.SerializeToString())


def send_to_relay(hostile: list[bytes]) -> None:
    """Send each as a whole message, as a destination, and as a call. The relay refuses PUSH sockets."""
    session = RelaySession()
    hello = partial(session.unnumbered, HELLO, b"hostile", b"0", b"")
    with zmq.Context() as context, context.socket(zmq.DEALER) as relay:
        relay.linger, relay.rcvtimeo = 0, int(WAIT_S * 1000)
        relay.connect(ports.tcp(HOST, ports.RELAY))
        relay.send(hello())
        for body in hostile:
            relay.send(body)
            relay.send(session.next([body, body]))
            relay.send(session.next([b"%d" % ports.FUNCTION_CALL, b"", body]))
        relay.send(hello())
        for _ in range(2):  # the second welcome comes when it has read them all
            while Relayed.parse(relay.recv()).parts[:1] != [WELCOME]:
                pass


@pytest.mark.slow
def test_the_control_plane_neither_reads_the_bait_nor_fails(bait: Bait, tmp_path: Path) -> None:
    config = Config(host=HOST, mgmt=MGMT).replace(
        **{
            "kvs.path": str(tmp_path / "store"),
            "executor.runtime_dir": str(tmp_path),
            "gossip.period_s": 0.1,
            "constants.sync_period_s": 0.1,
            "scheduler.executor_timeout_s": 600.0,  # the played executor sends no heartbeats
            "scheduler.pin_timeout_s": 0.05,
            "constants.request_timeout_s": 1.0,
        }
    )
    answers = itertools.cycle([*with_bait(shared_pb2.StringSet(), bait), *payloads(bait)])
    with (
        group(config) as actors,
        LegacyClient(HOST) as client,
        closing(Pusher()) as pusher,
        # The test is the management node.
        Mailbox(
            {"schedulers": ports.tcp(MGMT, ports.MGMT_SCHEDULERS)},
            lambda kind, request: next(answers),
            replies=frozenset({"schedulers"}),
        ) as management,
    ):
        assert client.create_function("hostile_f", b"never run").success
        listening = {
            each.laddr.port
            for each in psutil.Process().net_connections("tcp")
            if each.status == psutil.CONN_LISTEN and each.laddr.ip == HOST
        }
        bodies = {port: with_bait(message, bait) for port, message in MESSAGES.items()}
        for port in listening - MESSAGES.keys() - {ports.RELAY}:
            bodies[port] = [body for message in ANSWERS for body in with_bait(message, bait)]
        assert len(bodies) >= len(MESSAGES) + 4
        for port, hostile in bodies.items():
            for body in [*hostile, *payloads(bait)]:
                if port in ports.REQUEST_PORTS:
                    client.request(port, body)
                else:
                    pusher.push(ports.tcp(HOST, port), body)
        send_typed(bait, pusher)
        send_to_relay([*bodies[ports.FUNCTION_CALL], *payloads(bait)])
        # Keys that the control plane reads.
        keys = ("hostile_key", f"ANNA_METADATA|cache_ip|{NOWHERE}", "funcs/index-allfuncs", "funcs/hostile_h")
        for kind, payload in (found for raw in payloads(bait) for found in lattices(raw).values()):
            tuples = [anna.KeyTuple(key=key, lattice_type=kind, payload=payload) for key in keys]
            put = anna.KeyRequest(type=anna.PUT, tuples=tuples, response_address=f"tcp://{NOWHERE}:9")
            pusher.push(ports.tcp(HOST, ports.KVS_STORAGE), put.SerializeToString())

        management.wait_for("schedulers", 8)
        # When this status has arrived, so have the others.
        last = internal.ThreadStatus(ip=LAST, running=True).SerializeToString()
        pusher.push(ports.tcp(HOST, ports.STATUS), last)
        eventually(lambda: not actors[names.POLICY].unknown([(LAST, 0)]), "the last status arrives")
        assert "hostile_f" in client.list()
    with group(config) as actors:  # it reads the store again
        assert "hostile_f" in actors[names.SCHEDULER].status()["functions"]
    bait.assert_unread()
