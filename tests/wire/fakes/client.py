"""A client as the Cloudburst one: a REQ socket for each of the scheduler's seven request ports."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import zmq

from ray_sched.wire import ports
from tests.waiting import WAIT_S

from . import messages as m

Value = m.Value | Mapping[str, Any]


class NoReplyError(AssertionError):
    """The scheduler did not reply in time."""


class LegacyClient:
    """Not thread-safe. `timeout_s` is the limit for each reply."""

    def __init__(self, scheduler_ip: str, *, timeout_s: float = WAIT_S) -> None:
        self._ip = scheduler_ip
        self._timeout_s = timeout_s
        self._sockets: dict[int, zmq.SyncSocket] = {}

    def __enter__(self) -> LegacyClient:
        return self

    def __exit__(self, *raised: object) -> None:
        self.close()

    def connect(self) -> str:
        return self.request(ports.CONNECT, b"").decode()

    def create_function(self, name: str, body: bytes) -> m.GenericResponse:
        return self._request(ports.FUNCTION_CREATE, m.Function(name=name, body=body))

    def call(self, name: str, arguments: Sequence[Value] = (), **fields: Any) -> m.GenericResponse:
        call = m.FunctionCall(name=name, arguments=m.Arguments(values=arguments), **fields)
        return self._request(ports.FUNCTION_CALL, call)

    def list(self, prefix: str = "") -> list[str]:
        return list(m.StringSet.FromString(self.request(ports.LIST, prefix.encode())).keys)

    def create_dag(
        self,
        name: str,
        functions: Sequence[str | m.Dag.FunctionReference],
        links: Sequence[tuple[str, str]] = (),
        colocated: Sequence[str] = (),
    ) -> m.GenericResponse:
        return self._request(ports.DAG_CREATE, dag(name, functions, links, colocated))

    def call_dag(
        self, name: str, arguments: Mapping[str, Sequence[Value]] | None = None, **fields: Any
    ) -> m.GenericResponse:
        by_function = {f: m.Arguments(values=values) for f, values in (arguments or {}).items()}
        return self._request(ports.DAG_CALL, m.DagCall(name=name, function_args=by_function, **fields))

    def delete_dag(self, name: str) -> m.GenericResponse:
        return m.GenericResponse.FromString(self.request(ports.DAG_DELETE, name.encode()))

    def request(self, port: int, raw: bytes) -> bytes:
        """Return the reply to these bytes. Raises NoReplyError."""
        self.send(port, raw)
        return self.receive(port)

    def send(self, port: int, raw: bytes) -> None:
        """Send a request whose reply `receive` returns."""
        if port not in self._sockets:
            socket = self._sockets[port] = zmq.Context.instance().socket(zmq.REQ)
            socket.linger = 0
            socket.connect(ports.tcp(self._ip, port))
        self._sockets[port].send(raw)

    def has_reply(self, port: int) -> bool:
        return bool(self._sockets[port].poll(0))

    def receive(self, port: int) -> bytes:
        socket = self._sockets[port]
        if not socket.poll(int(self._timeout_s * 1000)):
            self._sockets.pop(port).close()
            raise NoReplyError(f"no reply from {ports.tcp(self._ip, port)} within {self._timeout_s} s")
        (reply,) = socket.recv_multipart()  # Cloudburst clients read one part
        return reply

    def close(self) -> None:
        while self._sockets:
            self._sockets.popitem()[1].close()

    def _request(self, port: int, message: m.Message) -> m.GenericResponse:
        return m.GenericResponse.FromString(self.request(port, message.SerializeToString()))


def dag(
    name: str,
    functions: Sequence[str | m.Dag.FunctionReference],
    links: Sequence[tuple[str, str]] = (),
    colocated: Sequence[str] = (),
) -> m.Dag:
    return m.Dag(
        name=name,
        functions=[m.Dag.FunctionReference(name=f) if isinstance(f, str) else f for f in functions],
        connections=[m.Dag.Link(source=source, sink=sink) for source, sink in links],
        colocated=colocated,
    )
