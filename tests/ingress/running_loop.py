"""An `IngressLoop` on its real ports, without the other actors."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import zmq

from ray_sched.config import Config
from ray_sched.core.catalog.updates import Update
from ray_sched.core.executors.executor import Status
from ray_sched.core.pins.events import SendPin
from ray_sched.ingress.loop import IngressLoop
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import internal_pb2, ports
from ray_sched.wire.codec import WANTS_REASON
from tests.addresses import module_address
from tests.dags import dag
from tests.waiting import WAIT_S, eventually

HOST = module_address(__name__)
WAIT_MS = int(WAIT_S * 1000)
CONFIG = Config(host=HOST).replace(
    **{"policy.random_threshold": 0.0, "scheduler.executor_timeout_s": 600.0}  # there are no heartbeats
)


class Setting:
    def __init__(self, config: Config = CONFIG) -> None:
        self.host = config.host
        self.failures: list[str] = []
        self.loop = IngressLoop(config, on_failure=lambda: self.failures.append("the loop ended"))
        self.loop.start()
        self.context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self.sockets: dict[int, zmq.Socket[bytes]] = {}

    def begin(self) -> None:
        """Let the loop know one executor, which holds f, and the DAG d with f."""
        dags = {"d": dag("d", "f").SerializeToString()}
        self.in_loop(lambda now: self.loop.calls.learn(Update(1, 0, True, dags), now))
        known = [(Status(self.host, 0, ("f",)), time.monotonic())], dict[str, list[str]]()
        self.in_loop(lambda now: self.loop.calls.learn_executors(known, now))
        assert self.loop.calls.startup.serving.wait(WAIT_S)

    def in_loop(self, act: Callable[[float], None]) -> None:
        self.loop.mailbox.put(act)

    def _socket(self, port: int, kind: int) -> zmq.Socket[bytes]:
        if port not in self.sockets:
            socket = self.sockets[port] = self.context.socket(kind)
            socket.linger, socket.rcvtimeo = 0, WAIT_MS
            socket.connect(ports.tcp(self.host, port))
        return self.sockets[port]

    def request(self, port: int, *parts: bytes) -> list[bytes]:
        socket = self._socket(port, zmq.REQ)
        socket.send_multipart(parts)
        return socket.recv_multipart()

    def reply(self, port: int, *parts: bytes) -> cb.GenericResponse:
        return cb.GenericResponse.FromString(self.request(port, *parts)[0])

    def reason(self, port: int, message: cb.FunctionCall | cb.DagCall | bytes) -> str:
        """Return why an invalid request is refused."""
        body = message if isinstance(message, bytes) else message.SerializeToString()
        reply, reason = self.request(port, body, WANTS_REASON)
        assert cb.GenericResponse.FromString(reply).error == cb.EXECUTION_ERROR
        return reason.decode()

    def push(self, port: int, *parts: bytes) -> None:
        self._socket(port, zmq.PUSH).send_multipart(parts)

    def report(self, **fields: Any) -> None:
        status = internal_pb2.ThreadStatus(**{"ip": self.host, "running": True, **fields})
        self.push(ports.STATUS, status.SerializeToString())

    def pin(self, function: str) -> None:
        """Send a pin to the executor, as the Policy does."""
        self.in_loop(
            lambda now: self.loop.executors.send_pins([SendPin((self.host, 0), function, False)], now)
        )

    @contextmanager
    def executor(self, kind: str) -> Iterator[zmq.Socket[bytes]]:
        """One port of the executor."""
        socket = self.context.socket(zmq.PULL)
        socket.linger, socket.rcvtimeo = 0, WAIT_MS
        socket.bind(ports.tcp(self.host, getattr(ports.CLASSIC, kind)))
        yield socket
        socket.close()

    def status(self) -> dict[str, Any]:
        """The loop's status. Only its own thread sees a consistent one."""
        found: list[dict[str, Any]] = []
        self.in_loop(lambda now: found.append(self.loop.status(now)))
        self.until(lambda: bool(found))
        return found[0]

    def executors(self) -> list[dict[str, Any]]:
        """The executors in `ray-sched status`."""
        return list(self.status()["executors"])

    def counted(self, what: str, number: int = 1) -> None:
        self.until(lambda: self.loop.counts[what] >= number)

    def until(self, condition: Callable[[], bool]) -> None:
        eventually(condition, details=lambda: self.loop.counts)
        self.alive()

    def alive(self) -> None:
        assert self.request(ports.CONNECT, b"") == [self.host.encode()]
        assert not self.failures

    def close(self) -> None:
        for socket in self.sockets.values():
            socket.close()
        self.context.destroy(0)
        self.loop.stop()


@contextmanager
def running(config: Config = CONFIG, **changes: Any) -> Iterator[Setting]:
    setting = Setting(config.replace(**changes))
    try:
        yield setting
    finally:
        setting.close()
