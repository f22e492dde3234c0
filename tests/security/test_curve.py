"""A group that needs keys: everything works with them, and nothing without."""

from __future__ import annotations

import pickle
import shutil
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import psutil
import pytest
import zmq
from click.testing import CliRunner

import ray_sched
from ray_sched.cli import key_files, starting
from ray_sched.cli.main import main
from ray_sched.cluster import names
from ray_sched.config import Config
from ray_sched.errors import AccessDeniedError, ConfigError, KeyMissingError, TimedOutError
from ray_sched.kvs.client import KvsClient
from ray_sched.wire.authentication import Authenticator
from ray_sched.wire.curve import AdmittedKeys, Keys, read_clients
from ray_sched.wire.ports import CLIENTS, CONNECT, FROM_GROUP, RELAY
from ray_sched.wire.sockets import Channels, bind_pull, new_context
from tests.addresses import new_address
from tests.security import admission
from tests.security.admission import Port, table
from tests.security.conftest import CLIENT, EXECUTORS, HOST
from tests.security.users import needs_root
from tests.waiting import WAIT_S, eventually


def test_everything_works_with_a_key(alice: ray_sched.Client, actors: dict[str, Any]) -> None:
    incr = alice.register(lambda library, x: x + 1, "incr")
    alice.register(lambda library, x: x * x, "square")
    assert incr(41).get(WAIT_S) == 42
    alice.register_dag("line", ["incr", "square"], [("incr", "square")])
    assert alice.call_dag("line", {"incr": [1]}).get(WAIT_S) == 4
    assert alice.call_dag("line", {"incr": [2]}, direct_response=True).get(WAIT_S) == 9
    again = ray_sched.Continuation("line", {})
    assert alice.call_dag("line", {"incr": [1]}, continuation=again).get(WAIT_S) == 25
    alice.put("key", 20)
    assert incr(ray_sched.CloudburstReference("key")).get(WAIT_S) == 21
    result = actors[names.SCHEDULER].call_dag("line", {"incr": [3]})
    assert pickle.loads(pickle.dumps(result)) == 16


def test_everything_works_with_a_key_over_one_port(actors: dict[str, Any], keys_folder: Path) -> None:
    with ray_sched.connect(f"{HOST}:{RELAY}", keys=keys_folder / "clients" / "alice") as client:
        assert client.submit(pow, 2, 10).result(WAIT_S) == 1024
        client.put("one port", [1])
        assert client.get("one port") == [1]


@pytest.mark.slow
def test_functions_on_different_executors_exchange_messages(alice: ray_sched.Client) -> None:
    def meet(library: Any, own: str, other: str) -> Any:
        library.put(own, library.getid())
        deadline = time.monotonic() + WAIT_S
        while time.monotonic() < deadline:
            if (address := library.get(other)) is not None:
                library.send(address, own.encode())
                if messages := library.recv():
                    library.send(address, own.encode())
                    return messages[0][1].decode()
            time.sleep(0.05)
        return "nothing came"

    # Both run at once, on two executors.
    for name in ("left", "right"):
        alice.register(meet, f"meet_{name}")
    alice.register(lambda library, *came: sorted(came), "met")
    links = [("meet_left", "met"), ("meet_right", "met")]
    alice.register_dag("meeting", ["meet_left", "meet_right", "met"], links)
    call = alice.call_dag("meeting", {"meet_left": ["left", "right"], "meet_right": ["right", "left"]})
    assert call.get(2 * WAIT_S) == ["left", "right"]


@pytest.mark.slow
def test_each_port_admits_only_the_keys_that_the_documentation_names(
    alice: ray_sched.Client, keys_folder: Path, tmp_path: Path
) -> None:
    # Mallory has the right public keys, but the group does not know hers.
    mallory = key_files.new("mallory", tmp_path)
    for name in ("group.key", "executor.key"):
        (mallory / name).write_bytes((keys_folder / name).read_bytes())
    for own in (None, Keys.of_client(mallory)):
        kvs = KvsClient(HOST, new_address(), timeout_s=0.5, retries=0, keys=own)
        with kvs, pytest.raises(TimedOutError):
            kvs.put_bytes("stolen", b"1")

    alice.register(lambda library, x: x, "same")
    alice.register_dag("direct", ["same"])
    # Direct responses open further ports.
    assert alice.call_dag("direct", {"same": [1]}, direct_response=True).get(WAIT_S) == 1

    owners = {HOST: admission.GROUP, EXECUTORS: admission.EXECUTOR, CLIENT: admission.CLIENT}
    found = [
        Port(owners[each.laddr.ip], *each.laddr)
        for each in psutil.Process().net_connections("tcp")
        if each.status == psutil.CONN_LISTEN and each.laddr.ip in owners
    ]
    assert {(port.owner, port.row()[0]) for port in found} == {
        (owner, purpose) for owner in owners.values() for purpose, _, _ in table(owner)
    }
    group, executor = Keys.of_group(str(keys_folder)), Keys.of_executor(str(keys_folder))
    assert group is not None and executor is not None
    keys = {
        admission.CLIENT: Keys.of_client(keys_folder / "clients" / "alice"),
        admission.EXECUTOR: executor,
        admission.GROUP: group,
        admission.UNKNOWN: Keys.of_client(mallory),
    }
    for port in found:
        admission.check(port, keys)
    assert alice.function("same")(1).get(WAIT_S) == 1
    for key in ("stolen", "stolen-call"):
        with pytest.raises(KeyMissingError):
            alice.get(key)


def test_clients_are_added_and_removed_without_a_restart(actors: dict[str, Any], keys_folder: Path) -> None:
    bob = key_files.new("bob", keys_folder)
    with ray_sched.connect(HOST, keys=bob) as client:
        assert client.list() is not None
    (keys_folder / "clients" / "bob.key").unlink()
    with pytest.raises(AccessDeniedError, match="it was revoked"):
        ray_sched.connect(HOST, timeout_s=WAIT_S, keys=bob)


@pytest.mark.parametrize("host", [HOST, f"{HOST}:{RELAY}"], ids=["ports", "relay"])
@pytest.mark.slow
def test_a_revoked_client_is_disconnected(
    alice: ray_sched.Client, keys_folder: Path, host: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ray_sched.runtime.nesting.home", None)  # executors run in this process

    def is_refused(use: Callable[[], object]) -> bool:
        assert alice.submit(abs, -1).result(WAIT_S) == 1
        try:
            use()
        except AccessDeniedError:
            return True
        return False

    with ray_sched.connect(host, keys=key_files.new("dave", keys_folder)) as dave:
        dave.put("of dave", 1)
        assert dave.submit(abs, -1).result(WAIT_S) == 1
        (keys_folder / "clients/dave.key").unlink()
        eventually(lambda: is_refused(dave.list), "the scheduler refuses him")
        eventually(lambda: is_refused(lambda: dave.put("of dave", 2)), "the store refuses him")
        with pytest.raises(AccessDeniedError, match="it was revoked"):
            dave.list()


@pytest.mark.parametrize(
    "revoke", [Path.unlink, lambda file: file.write_text("")], ids=["deleted", "emptied"]
)
@pytest.mark.slow
def test_only_the_connections_of_a_revoked_key_end(
    ip: str, tmp_path: Path, revoke: Callable[[Path], object]
) -> None:
    clients = {name: Keys.of_client(key_files.new(name, tmp_path)) for name in ("alice", "bob")}
    with ExitStack() as stack:
        context = new_context()
        stack.callback(context.destroy, 0)
        authenticator = stack.enter_context(closing(Authenticator(context, Keys.of_group(str(tmp_path)))))
        inbox = bind_pull(context, ip, CONNECT, "nobody", authenticator=authenticator, admits=CLIENTS)

        def connect(name: str) -> zmq.Socket[bytes]:
            """Return a socket with an event for the end of the new connection."""
            socket = stack.enter_context(context.socket(zmq.PUSH))
            socket.linger = 0
            clients[name].connect(socket, CONNECT)
            ends = stack.enter_context(socket.get_monitor_socket(zmq.EVENT_DISCONNECTED))
            socket.connect(f"tcp://{ip}:{CONNECT}")
            socket.send(b"hello")
            assert inbox.poll(WAIT_S * 1000) and inbox.recv() == b"hello"
            return ends

        ends = [(name, connect(name)) for name in ["alice", "bob"] * 5]
        revoke(tmp_path / "clients/bob.key")
        assert all(each.poll(WAIT_S * 1000) for name, each in ends if name == "bob")
        assert not any(each.poll(20) for name, each in ends if name == "alice")


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (b"", "it has no line with public-key"),
        (b'public-key = "cut off', "its public-key is not 40 characters"),
        ("public-key".encode("utf-16"), "it is not UTF-8 text"),
        (None, "it is not a regular file"),
    ],
)
def test_a_bad_key_file_is_named_and_hides_no_change(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, content: bytes | None, reason: str
) -> None:
    bob, group = Keys.of_client(key_files.new("bob", tmp_path)), Keys.of_group(str(tmp_path))
    assert group is not None
    admitted, bad = AdmittedKeys(group), tmp_path / "clients/bad.key"
    assert admitted.has(CLIENTS, bob.public)
    if content is None:
        bad.mkdir()
    else:
        bad.write_bytes(content)
    (tmp_path / "clients/bob.key").unlink()
    erin = Keys.of_client(key_files.new("erin", tmp_path))
    eventually(lambda: admitted.clients() == {erin.public}, "only Erin is admitted")
    message = f"{bad} admits no client: {reason}"
    assert caplog.text.count(message) == 1
    assert message in "".join(starting.warnings(Config().replace(**{"security.curve": str(tmp_path)})))


@pytest.mark.parametrize("has_comments", [True, False])
@pytest.mark.parametrize("line_end", ["\r\n", " \t\n", "\n\n", "\r"])
def test_key_files_are_read_as_people_save_them(tmp_path: Path, line_end: str, has_comments: bool) -> None:
    alice = key_files.new("alice", tmp_path)
    before = Keys.of_client(alice)
    for file in tmp_path.rglob("*.key*"):
        lines = [line for line in file.read_text().splitlines() if has_comments or "-key =" in line]
        file.write_bytes((line_end.join(lines) + line_end).encode("utf-8-sig"))
    group = Keys.of_group(str(tmp_path))
    assert group is not None
    assert (Keys.of_client(alice), read_clients(group)) == (before, ({before.public}, []))


def test_keys_are_made_by_a_command(tmp_path: Path) -> None:
    command = ["keys", "new", "alice", "--dir", str(tmp_path)]
    made = CliRunner().invoke(main, command)
    assert made.exit_code == 0, made.output
    assert "set RAY_SCHED_KEYS to its path" in made.output
    alice = tmp_path / "clients" / "alice"
    assert {file.name for file in alice.glob("[!.]*")} == {"alice.key_secret", "group.key", "executor.key"}
    assert {file.stat().st_mode & 0o777 for file in tmp_path.rglob("*.key*")} == {0o600}
    again = CliRunner().invoke(main, command)
    assert again.exit_code == 2 and "alice.key exists" in again.output
    with pytest.raises(ConfigError, match="the name must consist of"):
        key_files.new("../alice", tmp_path)


def test_keys_are_added_to_an_existing_gitignore(tmp_path: Path) -> None:
    (tmp_path / ".gitignore").write_text("build")
    for name in "alice", "bob":
        key_files.new(name, tmp_path)
    assert (tmp_path / ".gitignore").read_text() == "build\n*.key\n*.key_secret\n"


def test_bad_folders_of_keys_are_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"cannot read this key folder \(No such file"):
        Keys.of_client(tmp_path / "misspelt")
    carol = key_files.new("carol", tmp_path)
    (carol / "carol.key_secret").chmod(0o640)
    with pytest.raises(ConfigError, match="can be read by others: chmod 600"):
        Keys.of_client(carol)
    with pytest.raises(ConfigError, match=r"exactly one \*\.key_secret file, found 0"):
        Keys.of_client(tmp_path / "clients")
    (tmp_path / "group.key_secret").unlink()
    with pytest.raises(ConfigError, match="ray-sched keys new"):
        Keys.of_group(str(tmp_path))


@needs_root
def test_the_keys_may_be_a_secret_of_kubernetes(tmp_path: Path) -> None:
    """That has no subfolders, and its files belong to root and to the pod's group."""
    alice = Keys.of_client(key_files.new("alice", tmp_path / "keys"))
    (secret := tmp_path / "secret").mkdir()
    for file in (*tmp_path.glob("keys/*.key*"), *tmp_path.glob("keys/clients/*.key")):
        shutil.chown(shutil.copy(file, secret), 0, 100)
        (secret / file.name).chmod(0o440)
    group = Keys.of_group(str(secret))
    assert group is not None
    assert AdmittedKeys(group).has(CLIENTS, alice.public)
    assert not AdmittedKeys(group).has(CLIENTS, group.executor)


def test_addresses_for_answers_need_a_key(ip: str, keys_folder: Path) -> None:
    alice, group = Keys.of_client(keys_folder / "clients" / "alice"), Keys.of_group(str(keys_folder))
    address = f"tcp://{ip}:45680"
    with ExitStack() as stack:
        context: zmq.Context[zmq.Socket[bytes]] = stack.enter_context(zmq.Context())
        authenticator = stack.enter_context(closing(Authenticator(context, alice)))
        inbox = stack.enter_context(
            bind_pull(context, ip, 45680, "nobody", authenticator=authenticator, admits=FROM_GROUP)
        )
        sender, without_keys = (
            stack.enter_context(closing(Channels(context, 8, keys=keys))) for keys in (group, None)
        )
        with pytest.raises(ray_sched.BadMessageError, match="must end with the port's key"):
            sender.send(address, b"x")
        with pytest.raises(ray_sched.BadMessageError):
            without_keys.send(alice.address_with_key(address), b"x")
        assert sender.send(alice.address_with_key(address), b"sealed")
        inbox.rcvtimeo = int(WAIT_S * 1000)
        assert inbox.recv() == b"sealed"
