"""A program of another Unix user. It tries to use each given port, and prints what has happened, as JSON."""

from __future__ import annotations

import contextlib
import encodings.idna  # noqa: F401  # the other user may not be able to read Python's files
import json
import os
import socket
import struct
import sys
from collections.abc import Iterator
from typing import Final

from ray_sched.client.connecting import connect
from ray_sched.errors import AccessDeniedError
from ray_sched.wire import ports
from tests.security.admission import GROUP, KEYLESS, Port, theft
from tests.waiting import WAIT_S

Address = tuple[str, int]

RAY_METHODS: Final = (
    "NodeInfoGcsService/GetAllNodeInfo",
    "NodeManagerService/GetSystemConfig",
    "ObjectManagerService/Pull",
    "CoreWorkerService/GetCoreWorkerStats",
)
"""One harmless method of each of Ray's servers."""
_DATA, _HEADERS, _RESET, _SETTINGS = 0, 1, 3, 4
_END_STREAM, _END_HEADERS = 1, 4


def use_zeromq(address: Address) -> str:
    """Make the handshake of each version, and send a request."""
    message = theft(Port(GROUP, *address))
    for protocol, handshake in KEYLESS.items():
        received = b""
        with socket.create_connection(address, WAIT_S) as connection, contextlib.suppress(ConnectionError):
            connection.sendall(handshake)
            while b"READY" not in received and (more := connection.recv(4096)):
                received += more
            connection.sendall(bytes([0, len(message)]) + message)
        if b"READY" in received:
            return f"admitted with {protocol}"
    return "refused"


def use_http(address: Address, path: str) -> str:
    with socket.create_connection(address, WAIT_S) as connection, connection.makefile("rb") as response:
        connection.sendall(
            f"POST {path} HTTP/1.1\r\nHost: {address[0]}\r\nContent-Length: 0\r\n\r\n".encode()
        )
        status = response.readline().split()[1]
    return "refused" if status == b"401" else f"status {status.decode()}"


def use_grpc(address: Address, token: str = "") -> str:
    for method in RAY_METHODS:
        if _DATA in _grpc_frames(address, method, token):
            return f"answered {method}"
    return "refused"


def _grpc_frames(address: Address, method: str, token: str) -> Iterator[int]:
    """Call a method with an empty message. Yield the types of the response's frames (RFC 9113)."""

    def frame(kind: int, flags: int, stream: int, body: bytes) -> bytes:
        return len(body).to_bytes(3, "big") + struct.pack("!BBI", kind, flags, stream) + body

    headers = {":method": "POST", ":scheme": "http", ":path": f"/ray.rpc.{method}", ":authority": "ray"}
    headers |= {"content-type": "application/grpc", "te": "trailers"}
    headers |= {"authorization": f"Bearer {token}"} if token else {}
    block = "".join(f"\0{len(name):c}{name}{len(value):c}{value}" for name, value in headers.items())
    with socket.create_connection(address, WAIT_S) as connection, connection.makefile("rb") as response:
        connection.sendall(
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
            + frame(_SETTINGS, 0, 0, b"")
            + frame(_HEADERS, _END_HEADERS, 1, block.encode())
            + frame(_DATA, _END_STREAM, 1, bytes(5))
        )
        while head := response.read(9):
            kind, flags, stream = struct.unpack("!BBI", head[3:])
            response.read(int.from_bytes(head[:3], "big"))
            yield kind
            if stream and (kind == _RESET or flags & _END_STREAM):
                return


def use_client(host: str) -> str:
    try:
        connect(host, timeout_s=WAIT_S).close()
    except AccessDeniedError as error:
        return str(error)
    return "admitted"


def main(user: int, host: str, protocols: dict[str, str]) -> None:
    os.setgid(user)
    os.setuid(user)
    outcomes = {each: use_client(each) for each in (host, f"{host}:{ports.RELAY}")}
    for name, protocol in protocols.items():
        ip, _, port = name.rpartition(":")
        use = {"zeromq": use_zeromq, "grpc": use_grpc}.get(protocol)
        outcomes[f"{protocol} {name}"] = use((ip, int(port))) if use else use_http((ip, int(port)), protocol)
    print(json.dumps(outcomes))


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2], json.loads(sys.argv[3]))
