"""The logs of a group contain nothing of its users: no arguments, results, values, bodies, or texts of
errors."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import zmq

import ray_sched
from ray_sched.cluster import names
from ray_sched.wire import anna_pb2 as anna
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import ports
from ray_sched.wire.curve import Keys
from tests.security.conftest import HOST
from tests.waiting import WAIT_S

CANARY = "canary-7f3d19"


class Unloadable:
    def __reduce__(self) -> tuple[Any, tuple[str]]:
        return complain, (CANARY,)


def complain(words: str) -> None:
    raise RuntimeError(f"cannot load: {words}")


def send(keys: Keys, port: int, *messages: bytes) -> None:
    """Send messages to a port, and wait for the replies if it is a request port."""
    asks = port in ports.REQUEST_PORTS
    with zmq.Context() as context, closing(context.socket(zmq.REQ if asks else zmq.PUSH)) as socket:
        socket.linger = 5000
        socket.rcvtimeo = int(WAIT_S * 1000)
        keys.connect(socket, port)
        socket.connect(ports.tcp(HOST, port))
        for message in messages:
            socket.send(message)
            if asks:
                socket.recv()


def test_no_log_has_the_canary(
    alice: ray_sched.Client, actors: dict[str, Any], keys_folder: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def fails(library: Any, x: Any) -> None:
        raise ValueError(f"wrong value: {x}")

    same = alice.register(lambda library, x: x, "canary_same")
    failing = alice.register(fails, "canary_fails")
    assert same({"key": [CANARY]}).get(WAIT_S) == {"key": [CANARY]}
    alice.put("canary_key", CANARY)
    assert alice.get("canary_key") == CANARY
    alice.register_dag("canary_dag", ["canary_same", "canary_fails"], [("canary_same", "canary_fails")])
    for call in (
        failing(CANARY),
        same(Unloadable()),
        alice.call_dag("canary_dag", {"canary_same": [CANARY]}),
        alice.call_dag("canary_dag", {"canary_same": [CANARY]}, direct_response=True),
    ):
        with pytest.raises(ray_sched.ExecutionError, match=CANARY):
            call.get(WAIT_S)
    with pytest.raises(ray_sched.ExecutionError, match=CANARY):
        actors[names.SCHEDULER].call("canary_fails", CANARY)

    # Messages that do not parse, and a body that is not a function.
    keys = Keys.of_client(keys_folder / "clients" / "alice")
    broken = b"\xff" + CANARY.encode()
    for port in (*ports.REQUEST_PORTS[1:], ports.KVS_STORAGE):
        send(keys, port, broken)
    pair = anna.KeyTuple(key="canary_other", lattice_type=anna.SET, payload=broken)
    put = anna.KeyRequest(type=anna.PUT, tuples=[pair], response_address="x")
    send(keys, ports.KVS_STORAGE, put.SerializeToString())
    body = cb.Function(name="canary_body", body=b"\x80" + CANARY.encode())
    send(keys, ports.FUNCTION_CREATE, body.SerializeToString())
    call = alice.function("canary_body")(CANARY)
    with pytest.raises(ray_sched.RefusedError):
        call.get(WAIT_S)

    fields = [str(record.__dict__.get("fields")) for record in caplog.records]
    text = "\n".join([caplog.text, *fields])
    assert call.id in text, "these are not the logs"
    assert CANARY not in text
