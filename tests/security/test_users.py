"""A port that admits only some Unix users."""

from __future__ import annotations

import errno
import os
import socket
import struct
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from unittest import mock

import pytest
import zmq

from ray_sched.cluster.launch import config_loading
from ray_sched.errors import ConfigError
from ray_sched.wire import socket_owners
from ray_sched.wire.authentication import Authenticator
from ray_sched.wire.sockets import MONITOR_EVENT, bind_pull, new_context
from tests.addresses import module_address
from tests.security.admission import KEYLESS
from tests.security.users import FRIEND, STRANGER, connection_of, needs_root
from tests.waiting import WAIT_S, eventually

IP = module_address(__name__)
HANDSHAKE = KEYLESS["ZMTP 3.0"]


class Inbox:
    """A port that admits FRIEND and root."""

    def __init__(self, stack: ExitStack) -> None:
        context = new_context()
        stack.callback(context.destroy, 0)
        self.authenticator = stack.enter_context(
            closing(Authenticator(context, None, frozenset((0, FRIEND))))
        )
        self.socket = bind_pull(context, IP, 0, "nobody", authenticator=self.authenticator)
        self.socket.rcvtimeo = int(WAIT_S * 1000)
        self.address = IP, int(self.socket.getsockopt_string(zmq.LAST_ENDPOINT).rpartition(":")[2])

    def send(self, user: int, message: bytes) -> bool:
        """Send a message as ZeroMQ does. Return whether the port has completed the handshake."""
        with connection_of(user, self.address) as connection, suppress(ConnectionError):
            connection.settimeout(WAIT_S)
            connection.sendall(HANDSHAKE)
            received = b""
            while not received.endswith(b"PULL") and (more := connection.recv(4096)):
                received += more
            connection.sendall(bytes([0, len(message)]) + message)
            return b"READY" in received
        return False


@pytest.fixture
def inbox() -> Iterator[Inbox]:
    with ExitStack() as stack:
        yield Inbox(stack)


@needs_root
@pytest.mark.parametrize("has_netlink", [True, False])
def test_only_a_connected_socket_has_an_owner(has_netlink: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket_owners, "_from_proc" if has_netlink else "_from_netlink", lambda *_: None)
    assert socket_owners.knows_owners(IP)
    with socket.create_server((IP, 0)) as server:
        ip, port = server.getsockname()
        clients = [connection_of(STRANGER, (ip, port))]
        with suppress(OSError):  # this machine has no IPv6
            clients.append(connection_of(STRANGER, (f"::ffff:{ip}", port), socket.AF_INET6))
        for client in clients:
            accepted, peer = server.accept()
            with accepted:
                with client:
                    assert socket_owners.owner_of(peer, (ip, port)) == STRANGER
                assert socket_owners.owner_of(peer, (ip, port)) is None  # Linux reports root
        assert socket_owners.owner_of((ip, port), ("127.0.18.41", 9)) is None  # it finds root's listener


@needs_root
def test_only_the_named_users_get_through(inbox: Inbox) -> None:
    assert not inbox.send(STRANGER, b"stranger")
    assert inbox.send(FRIEND, b"friend") and inbox.socket.recv() == b"friend"
    assert inbox.send(0, b"root") and inbox.socket.recv() == b"root"


@needs_root
def test_many_refused_connections_neither_get_through_nor_disturb_others(inbox: Inbox) -> None:
    """They use old protocols, send early, or close at once. So descriptors are used again all the time."""
    is_over = threading.Event()

    def connect_again_and_again(start: bytes, resets: bool) -> None:
        while not is_over.is_set():
            with connection_of(STRANGER, inbox.address) as connection, suppress(OSError):
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", resets, 0))
                connection.sendall(start)
                connection.recv(1)
                connection.sendall(b"\x00\x08stranger")

    cases = [(start, False) for start in KEYLESS.values()] + [(HANDSHAKE, True)]
    threads = [threading.Thread(target=connect_again_and_again, args=case) for case in cases]
    with connection_of(STRANGER, inbox.address):  # this one says nothing
        for thread in threads:
            thread.start()
        try:
            for number in range(100):
                assert inbox.send(FRIEND, b"%d" % number)
                assert inbox.socket.recv() == b"%d" % number
        finally:
            is_over.set()
            for thread in threads:
                thread.join()


@needs_root
def test_nobody_is_admitted_while_a_stranger_cannot_be_removed(inbox: Inbox) -> None:
    outcomes: list[bool] = []
    stranger = threading.Thread(target=lambda: outcomes.append(inbox.send(STRANGER, b"stranger")))
    with mock.patch.object(os, "dup", side_effect=OSError(errno.EMFILE, "no descriptors")) as dup:
        stranger.start()
        eventually(lambda: dup.call_count > 1, "it tries again")
    stranger.join()
    assert outcomes == [False]
    assert inbox.send(FRIEND, b"friend") and inbox.socket.recv() == b"friend"


@needs_root
def test_the_owner_of_a_port_still_learns_of_closed_connections(inbox: Inbox) -> None:
    with inbox.authenticator.disconnections(inbox.socket) as events:
        assert inbox.send(FRIEND, b"friend")
        descriptor = inbox.socket.recv(copy=False).get(zmq.SRCFD)
        assert events.poll(WAIT_S * 1000)
        assert MONITOR_EVENT.unpack(events.recv_multipart()[0]) == (zmq.EVENT_DISCONNECTED, descriptor)


def test_the_settings_name_the_users() -> None:
    def users(**variables: str) -> frozenset[int]:
        return config_loading.load(None, variables, {}).user_ids

    assert users(RAY_SCHED_HOST="192.0.2.1") == users(RAY_SCHED_SECURITY_PRIVATE="false") == set()
    assert users() == users(RAY_SCHED_SECURITY_PRIVATE="true") == {0, os.geteuid()}
    assert users(RAY_SCHED_SECURITY_USERS=f"root, {FRIEND}") == {0, os.geteuid(), FRIEND}
    with pytest.raises(ConfigError, match="there is no user 'no-such-user'"):
        users(RAY_SCHED_SECURITY_USERS="no-such-user")
    with pytest.raises(ConfigError, match="one of true, false"):
        users(RAY_SCHED_SECURITY_PRIVATE="maybe")
    with pytest.raises(ConfigError, match=r"for other machines, use security\.curve"):
        users(RAY_SCHED_SECURITY_PRIVATE="true", RAY_SCHED_HOST="192.0.2.1")
