"""Finds out whether a group refuses this client, and why.

ZeroMQ reports a refused connection neither to the sender nor to its requests, so a refusal looks like a
scheduler that is silent. Handshakes on connections of their own tell the two apart.
"""

from __future__ import annotations

import contextlib
import socket
import threading
import time
from collections.abc import Iterator
from typing import Final

import zmq
from zmq.utils.monitor import parse_monitor_message

from ray_sched.client.transport.addresses import GroupAddress
from ray_sched.client.transport.connection import Connection
from ray_sched.client.transport.presence import user_name
from ray_sched.errors import AccessDeniedError, TimedOutError
from ray_sched.wire.curve import KEYS_VARIABLE, Keys
from ray_sched.wire.ports import CONNECT
from ray_sched.wire.readiness import Readiness, Waker, has_message
from ray_sched.wire.sockets import new_context

FIRST_CHECK_S: Final = 0.1
"""A request that has no reply after this time may have been refused."""
POLL_S: Final = 0.25
"""The interval between two checks. The group may still be starting."""
HANDSHAKE_S: Final = 2.0

_GREETING_START: Final = b"\xff" + bytes(8) + b"\x7f\x03\x01"
"""The signature and the version of ZMTP (RFC 37). A server then names its mechanism, and waits for ours."""
_MECHANISM_BYTES: Final = 20
_ADMITTED: Final = int(zmq.EVENT_HANDSHAKE_SUCCEEDED)
_KEY_REFUSED: Final = int(zmq.EVENT_HANDSHAKE_FAILED_AUTH)
_CLOSED: Final = int(zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL)


class RequestDeniedError(AccessDeniedError, TimedOutError):
    """The group denies access to a client that was already connected.

    This is also a TimedOutError, because the request gets no reply.
    """


@contextlib.contextmanager
def watching(connection: Connection) -> Iterator[None]:
    """Within the block, raise AccessDeniedError from a request as soon as the group refuses the client."""
    is_over = threading.Event()

    def watch() -> None:
        while not is_over.is_set():
            try:
                check_access(connection.group_address, connection.keys)
            except AccessDeniedError as error:
                connection.fail_requests(error)
            is_over.wait(POLL_S)

    def start() -> None:
        if not is_over.is_set():
            with contextlib.suppress(RuntimeError):  # the program ends
                threading.Thread(target=watch, name="refusals", daemon=True).start()

    connection.call_later(FIRST_CHECK_S, start)
    try:
        yield
    finally:
        is_over.set()


def check_access(group_address: GroupAddress, keys: Keys | None) -> None:
    """Raise AccessDeniedError if a group runs at the address, and refuses this client."""
    with contextlib.suppress(zmq.ZMQError):  # this process can open no further socket
        reason = _why_refused(group_address.endpoint, keys)
        # A scheduler that is killed closes its connections, too, but does not greet again.
        if reason and reason == _why_refused(group_address.endpoint, keys):
            raise AccessDeniedError(f"the group at {group_address} {reason}")


def _why_refused(target: tuple[str, int], keys: Keys | None) -> str:
    """Return why a port refuses this client; "" if it does not, or if that is not known."""
    mechanism = _mechanism_at(target)
    if mechanism == b"CURVE" and keys is None:
        return (
            f"requires access keys, connect with keys=FOLDER or set {KEYS_VARIABLE}=FOLDER. "
            "The group's owner makes that folder with: ray-sched keys new NAME"
        )
    if mechanism == b"NULL" and keys is not None:
        return f"uses no access keys, but this client has some: unset {KEYS_VARIABLE}, and pass no keys"
    outcome = _handshake_with(target, keys) if mechanism in (b"CURVE", b"NULL") else None
    if outcome == _KEY_REFUSED and keys is not None:
        if keys.public == keys.executor:
            return "does not let functions make calls: start it with the setting security.functions_call"
        return (
            f"does not admit the access key in {keys.folder}: it was revoked, or the group's folder of keys "
            "lacks its file NAME.key"
        )
    if outcome != _CLOSED:
        return ""
    if keys is not None:
        return (
            f"has a key that differs from {keys.folder}/group.key: ask its owner for new access keys. "
            "Or it is private, and its setting security.users does not name this user"
        )
    return (
        f"is private, and does not admit the user {user_name()}. Its owner can add that user to the setting "
        "security.users. For a group of your own, use ray_sched.start(), or ray-sched up --host 127.0.0.2"
    )


def _mechanism_at(target: tuple[str, int]) -> bytes:
    """Return the security mechanism of the ZeroMQ socket at a port; nothing if there is none."""
    try:
        with socket.create_connection(target, HANDSHAKE_S) as probe, probe.makefile("rb") as replies:
            probe.sendall(_GREETING_START)
            greeting = replies.read(len(_GREETING_START) + _MECHANISM_BYTES)
    except (OSError, OverflowError):
        return b""
    return greeting[len(_GREETING_START) :].rstrip(b"\0")


def _handshake_with(target: tuple[str, int], keys: Keys | None) -> int | None:
    """Return the monitor's event for a new connection to a port; None if none comes in time."""
    deadline = time.monotonic() + HANDSHAKE_S
    with contextlib.ExitStack() as undo:
        context = new_context()
        undo.callback(context.destroy, 0)
        probe = context.socket(zmq.DEALER)
        events = probe.get_monitor_socket(_ADMITTED | _KEY_REFUSED | _CLOSED)
        undo.callback(probe.disable_monitor)
        if keys is not None:
            keys.connect(probe, CONNECT)
        probe.connect("tcp://{}:{}".format(*target))
        waker = undo.enter_context(contextlib.closing(Waker()))
        readiness = undo.enter_context(contextlib.closing(Readiness([events], waker)))
        while not has_message(events):
            if (left_s := deadline - time.monotonic()) <= 0:
                return None
            readiness.wait(left_s)
        return int(parse_monitor_message(events.recv_multipart())["event"])
