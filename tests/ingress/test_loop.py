"""The Ingress loop with real sockets: each request gets one reply, and no message ends the loop.

There is no Ray here, so requests for the Scheduler are refused.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pytest
import zmq

import ray_sched
from ray_sched.actors.scheduler import SchedulerActor
from ray_sched.cluster import names
from ray_sched.cluster.actor_client import ActorClient
from ray_sched.config import Config
from ray_sched.core.calls.effects import Write
from ray_sched.core.catalog.updates import Update
from ray_sched.core.pins.events import SendPin
from ray_sched.core.slices import finish
from ray_sched.ingress import executor_sender
from ray_sched.ingress.executor_updates import DEPART_FLUSH_MS
from ray_sched.ingress.result_writer import ResultWriter
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import internal_pb2, ports
from ray_sched.wire.codec import WANTS_REASON, WORKING, Reply
from ray_sched.wire.membership import Membership
from ray_sched.wire.message_types import APPS, CATCH_UP, LOOKUP, SUBMIT
from ray_sched.wire.sockets import HIGH_WATER_MARK
from ray_sched.wire.versions import UNNUMBERED_GREETING
from tests.addresses import new_address
from tests.ingress.running_loop import CONFIG, HOST, WAIT_MS, Setting, running
from tests.waiting import WAIT_S
from tests.world.messages import error_of


@pytest.fixture
def ingress() -> Iterator[Setting]:
    with running() as setting:
        yield setting


CALL = cb.FunctionCall(name="f", response_key="k").SerializeToString()
DAG_CALL = cb.DagCall(name="d", output_key="k").SerializeToString()
CALLS = {ports.FUNCTION_CALL: CALL, ports.DAG_CALL: DAG_CALL}


# --- requests ---


def test_calls_are_accepted_without_the_scheduler(ingress: Setting) -> None:
    ingress.begin()
    for port, body in CALLS.items():
        assert ingress.reply(port, body) == cb.GenericResponse(success=True, response_id="k")
    assert ingress.loop.counts["forwarded"] == 0


def test_each_request_for_the_scheduler_reaches_its_method_unparsed(
    ingress: Setting, monkeypatch: pytest.MonkeyPatch
) -> None:
    def echo(actor: ActorClient, method: str, *args: bytes) -> Future[Reply]:
        reply: Future[Reply] = Future()
        if actor.role == names.SCHEDULER and args:
            reply.set_result(Reply(method.encode() + args[0]))
        return reply

    monkeypatch.setattr(ActorClient, "ask", echo)
    methods = {
        (ports.FUNCTION_CREATE, b"\xff", WANTS_REASON): "on_create_function",
        (ports.LIST, CATCH_UP, WANTS_REASON): "on_catch_up",
        (ports.LIST, CATCH_UP + b"s", WANTS_REASON): "on_list_functions",
        (ports.DAG_CREATE, b"\xff", WANTS_REASON): "on_create_dag",
        (ports.DAG_DELETE, CATCH_UP, WANTS_REASON): "on_delete_dag",
        (ports.FUNCTION_CALL, b"\xff", APPS): "on_app_request",
    }
    for (port, body, message_type), method in methods.items():
        assert ingress.request(port, body, message_type) == [method.encode() + body, b""]
    assert {*methods.values()} == {name for name in vars(SchedulerActor) if name.startswith("on_")}


def test_invalid_requests_are_refused(ingress: Setting) -> None:
    ingress.begin()
    for port in ports.REQUEST_PORTS:
        assert ingress.reply(port, b"", b"").error == cb.EXECUTION_ERROR
        assert ingress.reply(port, b"", WANTS_REASON, b"").error == cb.EXECUTION_ERROR
    for port in CALLS:  # the Scheduler parses the others
        assert "Call" in ingress.reason(port, b"\xff")
    with ingress.context.socket(zmq.DEALER) as dealer:
        dealer.linger = 0
        dealer.connect(ports.tcp(HOST, ports.DAG_CALL))
        dealer.send(b"no delimiter")
        ingress.counted("dropped_no_envelope")


LONG = "n" * (CONFIG.constants.max_name_bytes + 1)
FEW_LETTERS = "nn" + "\u20ac" * 341
"""As many bytes as LONG, with a third of the letters."""


def test_names_that_are_too_long_are_refused_and_not_remembered(ingress: Setting) -> None:
    ingress.begin()
    too_long = [
        cb.FunctionCall(name=LONG),
        cb.FunctionCall(name="f", response_key=LONG),
        cb.FunctionCall(name="f", response_key=FEW_LETTERS),
        cb.DagCall(name=LONG),
        cb.DagCall(name="d", output_key=LONG),
        cb.DagCall(name="d", continuation=cb.Continuation(name=LONG)),
        cb.DagCall(name="d", continuation=cb.Continuation(call=cb.DagCall(name=LONG))),
    ]
    for call in too_long:
        port = ports.FUNCTION_CALL if isinstance(call, cb.FunctionCall) else ports.DAG_CALL
        assert "1025 bytes: the limit is 1024" in ingress.reason(port, call)
    assert finish(ingress.loop.calls.why(LONG, 0.0)).events == ()


@pytest.mark.parametrize("address", ["tcp://client.example:6460", "tcp://127.0.0.1:70000", "ipc:///tmp/x"])
def test_an_invalid_address_for_the_result_is_refused(ingress: Setting, address: str) -> None:
    ingress.begin()
    call = cb.DagCall(name="d", response_address=address)
    for invalid in (call, cb.DagCall(name="d", continuation=cb.Continuation(name="d", call=call))):
        reason = ingress.reason(ports.DAG_CALL, invalid)
        assert reason.startswith(f"results cannot be sent to {address!r}: use an address like tcp://")


def test_messages_above_the_size_limit_are_refused_or_dropped() -> None:
    limits = {"scheduler.max_message_bytes": 2000, "constants.max_control_bytes": 2000}
    with running(**limits) as ingress:
        ingress.begin()
        for port in ports.REQUEST_PORTS:
            assert "2001 bytes: the limit is 2000" in ingress.reason(port, bytes(2001))
        ingress.report(functions=["x" * 2000])
        ingress.report()
        ingress.counted("statuses")
        assert ingress.loop.counts[f"dropped_port_{ports.STATUS}"] == 1


# --- pushed messages ---


def test_invalid_pushed_messages_are_counted(ingress: Setting) -> None:
    ingress.begin()
    for port in ports.PUSH_PORTS:
        ingress.push(port, b"\xff\xff\xff")
        ingress.push(port, b"", b"")
        ingress.counted(f"dropped_port_{port}", 2)


@pytest.mark.parametrize("port", [ports.CALL_QUEUE, ports.CONTINUATION])
def test_a_refusal_on_a_port_without_replies_becomes_the_calls_result(
    port: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    written: list[Write] = []
    monkeypatch.setattr(ResultWriter, "write", lambda self, writes, fallbacks: written.extend(writes))
    with running(**{"executor.runtime_dir": str(tmp_path)}) as ingress:
        ingress.begin()
        without_name = cb.FunctionCall(response_key="k")
        continuation = cb.Continuation(name="unknown", id="i", call=cb.DagCall(output_key="k"))
        message = without_name if port == ports.CALL_QUEUE else continuation
        ingress.push(port, message.SerializeToString())
        ingress.until(lambda: bool(written))
        assert [write.key for write in written] == ["k"]
        assert ("function name of a call" if port == ports.CALL_QUEUE else "no DAG") in error_of(
            written[0].content
        )


# --- starts and restarts ---


@pytest.mark.parametrize("port", CALLS)
@pytest.mark.slow
def test_calls_wait_until_executors_and_dags_are_known(ingress: Setting, port: int) -> None:
    with ThreadPoolExecutor(1) as clients:
        reply = clients.submit(ingress.reply, port, CALLS[port])
        time.sleep(0.1)
        assert not reply.done()
        ingress.begin()
        assert reply.result().response_id == "k"


def test_calls_are_refused_if_executors_and_dags_stay_unknown() -> None:
    with running(**{"constants.table_timeout_s": 0.05}) as ingress:
        for port, body in CALLS.items():
            assert ingress.reply(port, body).error == cb.NO_RESOURCES


@pytest.mark.slow
def test_a_restarted_ingress_sends_the_calls_that_waited(tmp_path: Path) -> None:
    folder = {"executor.runtime_dir": str(tmp_path)}
    file = tmp_path / f"{HOST}-table"
    with running(**folder) as killed:
        killed.begin()
        for number in range(3):
            body = cb.FunctionCall(name="f", response_key=f"k{number}").SerializeToString()
            assert killed.reply(ports.FUNCTION_CALL, body).success
        left = file.read_bytes()
    file.write_bytes(left)
    with running(**folder) as restarted, restarted.executor("call") as calls:
        restarted.begin()
        for number in (1, 2):  # the first one was sent before
            assert cb.FunctionCall.FromString(calls.recv()).response_key == f"k{number}"
            restarted.report()


def test_calls_that_wait_end_with_an_error_when_the_group_stops() -> None:
    with zmq.Context() as context, context.socket(zmq.PULL) as caller:
        caller.linger, caller.rcvtimeo = 0, WAIT_MS
        reply_to = f"tcp://{HOST}:{caller.bind_to_random_port(f'tcp://{HOST}')}"
        with running() as ingress:
            ingress.begin()
            header = pb.CallHeader(name="f", caller="client", reply_to=reply_to).SerializeToString()
            submit = pb.Submit(batches=[pb.Batch(header=header, ids=["sent", "waits"], arguments=[b"", b""])])
            assert ingress.reply(ports.FUNCTION_CALL, submit.SerializeToString(), SUBMIT).success
        received: dict[str, bytes] = {}
        while len(received) < 2:
            answers = pb.Answers.FromString(caller.recv_multipart()[1])
            received.update(zip(answers.ids, answers.values, strict=True))
        assert b"the group was stopped" in received["waits"]


@pytest.mark.parametrize(
    ("message_type", "error"),
    [
        (b"ray_sched:submit", "the client runs ray_sched 0.7.0 or earlier (protocol 1); upgrade the client"),
        (b"ray_sched/99:submit", "(protocol 99); upgrade the group"),
    ],
)
def test_a_request_of_another_protocol_is_refused(ingress: Setting, message_type: bytes, error: str) -> None:
    reply, reason = ingress.request(ports.FUNCTION_CALL, b"", message_type)
    assert not cb.GenericResponse.FromString(reply).success and error in reason.decode()
    assert f"the group runs ray_sched {ray_sched.__version__}" in reason.decode()


def test_a_client_without_a_protocol_number_gets_the_reason_and_no_primary_to_wait_for(
    ingress: Setting,
) -> None:
    store_address, about = ingress.request(ports.CONNECT, UNNUMBERED_GREETING)
    assert b"upgrade the client" in store_address
    member = Membership.parse(about.decode())
    assert (member.address, member.primary) == (HOST, "")


@pytest.mark.parametrize("fields", [{"unnumbered_session": 1}, {"session": 1, "protocol": 99}])
def test_an_executor_of_another_protocol_is_not_used(
    ingress: Setting, fields: dict[str, int], caplog: pytest.LogCaptureFixture
) -> None:
    ingress.begin()
    layout = ingress.loop._config.ports
    with zmq.Context() as context, context.socket(zmq.PULL) as executor:
        executor.linger, executor.rcvtimeo = 0, WAIT_MS
        executor.bind(ports.tcp(HOST, layout.port(layout.call, 7)))
        ingress.report(tid=7, **fields)
        assert b"upgrade the older one" in executor.recv_multipart()[1][:100]
    assert (HOST, 7) not in ingress.loop.calls.table.executors
    assert f"the executor {HOST}:7 runs ray_sched" in str([*map(vars, caplog.records)])


def test_a_snapshot_replaces_all_dags(ingress: Setting) -> None:
    ingress.begin()
    ingress.in_loop(lambda now: ingress.loop.calls.learn(Update(2, 0, True), now))
    ingress.until(lambda: ingress.reply(ports.DAG_CALL, DAG_CALL).error == cb.NO_SUCH_DAG)


# --- executors that leave, return, or are full ---


@pytest.mark.parametrize("reported_by", ["its status", "the policy"])
def test_messages_for_an_executor_that_left_do_not_reach_its_successor(
    ingress: Setting, reported_by: str
) -> None:
    ingress.begin()
    ingress.pin("before")
    status = internal_pb2.ThreadStatus(ip=HOST, tid=0, running=False).SerializeToString()

    def in_one_turn(now: float) -> None:
        ingress.loop.executors.send_pins([SendPin((HOST, 0), "just before", False)], now)
        if reported_by == "its status":
            ingress.loop.executors.on_status(status, now)
        else:
            ingress.loop.executors.died((HOST, 0), False, 0, now)

    ingress.in_loop(in_one_turn)
    ingress.until(lambda: not ingress.executors())
    ingress.pin("too late")  # the Policy does not know yet that the executor left
    if reported_by == "its status":
        time.sleep(10 * DEPART_FLUSH_MS / 1000)

    with ingress.executor("pin") as successor:
        ingress.report()
        ingress.until(lambda: len(ingress.executors()) == 1)
        ingress.pin("in time")
        assert internal_pb2.PinFunction.FromString(successor.recv()).name == "in time"


def test_an_executor_that_says_goodbye_still_gets_earlier_messages(ingress: Setting) -> None:
    ingress.begin()
    status = internal_pb2.ThreadStatus(ip=HOST, tid=0, running=False).SerializeToString()
    messages = [b"%d" % number for number in range(100)]

    def in_one_turn(now: float) -> None:
        ingress.loop.out.put((HOST, 0), "schedule", *messages)
        ingress.loop.executors.on_status(status, now)

    with ingress.executor("schedule") as leaving:
        ingress.in_loop(lambda now: ingress.loop.out.put((HOST, 0), "schedule", b"hello"))
        assert leaving.recv() == b"hello"
        ingress.in_loop(in_one_turn)
        assert [leaving.recv() for _ in messages] == messages


@pytest.mark.slow
def test_an_executor_whose_sockets_are_full_gets_no_calls_until_they_have_capacity(
    ingress: Setting, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(executor_sender, "HOLD_S", 60.0)  # the machine may be busy
    ingress.begin()
    calls = HIGH_WATER_MARK + 500

    with ingress.context.socket(zmq.DEALER) as client:
        client.linger = client.sndhwm = client.rcvhwm = 0
        client.rcvtimeo = WAIT_MS
        client.connect(ports.tcp(HOST, ports.DAG_CALL))

        def call(key: str) -> None:
            client.send_multipart([b"", cb.DagCall(name="d", output_key=key).SerializeToString()])

        def reply() -> cb.GenericResponse:
            return cb.GenericResponse.FromString(client.recv_multipart()[-1])

        for number in range(calls):
            call(str(number))
        replies = [reply() for _ in range(calls)]
        assert replies[0].success and not replies[-1].success
        assert replies[-1].error == cb.NO_RESOURCES
        assert ingress.status()["held_messages"]
        accepted = [reply.response_id for reply in replies if reply.success]
        with ingress.executor("schedule") as schedules, ingress.executor("trigger") as triggers:
            received = [cb.DagSchedule.FromString(schedules.recv()) for _ in accepted]
            assert [schedule.output_key for schedule in received] == accepted
            ids = [cb.DagTrigger.FromString(triggers.recv()).id for _ in accepted]
            assert ids == [schedule.id for schedule in received]

            def has_capacity() -> bool:
                call("last")
                return reply().success

            ingress.until(has_capacity)
            assert cb.DagSchedule.FromString(schedules.recv()).output_key == "last"
        assert not ingress.loop.counts["dropped_send"]


@pytest.mark.parametrize("count", [0, 2])
def test_a_client_may_connect_before_the_executors_of_its_group_have_reported(count: int) -> None:
    setting = Setting(Config(host=new_address()).replace(**{"executor.count": count}))
    try:
        setting.in_loop(lambda now: setting.loop.calls.learn(Update(1, 0, True, {}), now))
        assert (b"only-ours" in setting.request(ports.CONNECT, WANTS_REASON)[1]) == bool(count)
    finally:
        setting.close()


def test_a_client_hears_that_its_request_waits_for_the_start() -> None:
    with running(**{"constants.table_timeout_s": 10 * WAIT_S}) as ingress:
        client, number = ingress._socket(ports.FUNCTION_CALL, zmq.DEALER), (7).to_bytes(8, "little")
        client.send_multipart([number, b"", b"", LOOKUP])
        assert client.recv_multipart() == [WORKING, b"", b""]
        ingress.begin()
        while (reply := client.recv_multipart())[0] == WORKING:
            pass
        assert reply[0] == number and not ingress.loop._held.waiting_clients(math.inf)
