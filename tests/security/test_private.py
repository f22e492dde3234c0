"""A group of `start()`, and another Unix user of its machine."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import psutil
import pytest

import ray_sched
from ray_sched.cli.starting import who_can_run_code
from ray_sched.cloudburst import CloudburstConnection
from ray_sched.cluster.launch import own_group
from ray_sched.config import Config
from ray_sched.ray_access import running_groups
from ray_sched.wire import ports
from ray_sched.wire.sockets import greets
from tests.addresses import new_address
from tests.commands import PATIENCE_S
from tests.security import stranger
from tests.security.users import FRIEND, STRANGER, needs_root, sockets_of
from tests.waiting import WAIT_S, eventually
from tests.wire.fakes import LegacyClient

TOKEN = "ray-token"


@pytest.fixture
def client(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ray_sched.Client]:
    monkeypatch.setattr("ray_sched.runtime.nesting.home", None)  # other tests have executors in this process
    monkeypatch.setenv("RAY_SCHED_STATE_DIR", str(tmp_path))
    with monkeypatch.context() as patch:
        patch.setenv("RAY_AUTH_TOKEN", TOKEN)
        patch.setenv("RAY_SCHED_KEYS", "for another group")
        client = ray_sched.start({"start_timeout_s": PATIENCE_S}, executors=1)
    with closing(client):
        yield client


def listening(process: psutil.Process) -> set[tuple[str, int]]:
    with suppress(psutil.NoSuchProcess):
        found = [each.laddr for each in process.net_connections("tcp") if each.status == psutil.CONN_LISTEN]
        return {(ip, port) for ip, port in found}
    return set()


def group_processes(host: str) -> list[psutil.Process]:
    entry = running_groups.find(host)
    assert entry is not None
    return [psutil.Process(entry.pid), *psutil.Process(entry.pid).children(recursive=True)]


def actor(host: str, title: str) -> psutil.Process:
    (found,) = (each for each in group_processes(host) if each.name().startswith(f"ray::{title}"))
    return found


def protocols_of(host: str, web_port: int, of_clients: set[tuple[str, int]]) -> dict[str, str]:
    """Return the protocol at each port that listens. For HTTP, that is a path."""
    found = dict.fromkeys(of_clients, "zeromq")
    for process in group_processes(host):
        for address in listening(process):
            if address[0] == host:
                found[address] = "/functions/same" if address[1] == web_port else "zeromq"
            else:
                found[address] = "/get_runtime_envs_info" if "RuntimeEnv" in process.name() else "grpc"
    return {f"{ip}:{port}": protocol for (ip, port), protocol in found.items()}


def check_that_a_stranger_gets_nothing(client: ray_sched.Client, protocols: dict[str, str]) -> None:
    host = client.group.host
    command = [sys.executable, "-m", stranger.__name__, str(STRANGER), host, json.dumps(protocols)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as program:
        while program.poll() is None:
            assert client.function("same")(1).result(WAIT_S) == 1
            with suppress(subprocess.TimeoutExpired):
                program.wait(0.05)
        outcomes = json.loads(program.communicate()[0])
    for route in (host, f"{host}:{ports.RELAY}"):
        assert "is private, and does not admit the user" in outcomes.pop(route)
    assert outcomes == {f"{protocol} {address}": "refused" for address, protocol in protocols.items()}
    for key in ("stolen", "stolen-call"):
        with pytest.raises(ray_sched.KeyMissingError):
            client.get(key)


@needs_root
@pytest.mark.slow
@pytest.mark.cluster
def test_no_port_of_the_group_or_its_clients_serves_another_user(request: pytest.FixtureRequest) -> None:
    of_other_tests = listening(psutil.Process())
    client: ray_sched.Client = request.getfixturevalue("client")
    host, web_port = client.group.host, int(client.group.url.split(":")[2].partition("/")[0])
    client.register(lambda library, x: x, "same")
    assert client.submit(len, bytes(1 << 21)).result(WAIT_S) == 1 << 21  # the client serves large arguments
    assert client.submit(lambda: ray_sched.connect().submit(abs, -1).result()).result(WAIT_S) == 1
    with (
        closing(ray_sched.connect(f"{host}:{ports.RELAY}", timeout_s=WAIT_S)) as relayed,
        closing(CloudburstConnection(host, "127.0.0.1", local=True)) as cloudburst,
        LegacyClient(host) as original,
    ):
        cloudburst.response_timeout_s = WAIT_S
        cloudburst.register_dag("line", ["same"], [])
        assert cloudburst.call_dag("line", {"same": [2]}, direct_response=True) == 2
        of_clients = listening(psutil.Process()) - of_other_tests
        protocols = protocols_of(host, web_port, of_clients)
        assert len(of_clients) >= 8 and len(protocols) > 50
        check_that_a_stranger_gets_nothing(client, protocols)

        # With Ray's token, the same requests are answered.
        for address in [name.rpartition(":") for name, each in protocols.items() if each == "grpc"]:
            assert stranger.use_grpc((address[0], int(address[2])), TOKEN).startswith("answered"), address

        killed = [actor(host, title) for title in ("Ingress", "Executor", "Stats")]
        lost = {address for each in killed for address in listening(each) if address[0] == host}
        for each in killed:
            os.kill(each.pid, signal.SIGKILL)
        psutil.wait_procs(killed, WAIT_S)
        fixed = [(ip, port) for ip, port in lost if port < ports.KVS_CLIENT_RESPONSE]
        eventually(lambda: all(greets(*address) for address in fixed), "the actors are back")
        eventually(lambda: client.function("same")(1).exception(WAIT_S) is None, "calls run again")
        check_that_a_stranger_gets_nothing(client, protocols_of(host, web_port, of_clients))
        assert "same" in original.list() and "same" in relayed.list()


@needs_root
def test_a_further_user_has_a_private_client(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from tests.actors.in_process import group  # it imports Ray

    host = new_address()
    monkeypatch.setattr("ray_sched.runtime.nesting.home", None)
    settings = {"security.users": (str(FRIEND),), "executor.runtime_dir": str(tmp_path)}
    with group(Config(host=host).replace(**settings)):
        with sockets_of(FRIEND), closing(ray_sched.connect(host, timeout_s=WAIT_S)) as client:
            client.kvs.put_bytes("key", b"value")
            assert client.list() == [] and client.kvs.get_bytes("key") == b"value"
            address = client.kvs.addresses[0].removeprefix("tcp://").split(":")
            with sockets_of(STRANGER):
                assert stranger.use_zeromq((address[0], int(address[1]))) == "refused"
        with sockets_of(STRANGER), pytest.raises(ray_sched.AccessDeniedError, match=r"security\.users"):
            ray_sched.connect(host, timeout_s=WAIT_S)


@pytest.mark.parametrize(
    ("settings", "line"),
    [
        ({}, "Only you and root can"),
        ({"security.users": [FRIEND]}, "Only you, root and the users of security.users can"),
        ({"security.curve": "keys"}, "Only you and clients with an access key can"),
        (
            {"security.curve": "keys", "security.private": True},
            "Only you and root can run code here, with an",
        ),
        ({"security.private": False}, "Every user of this machine can"),
        ({"host": "127.0.0.1"}, "Only you and root can"),
        ({"host": "192.0.2.1"}, "Anyone who can reach 192.0.2.1 can"),
        ({"host": "192.0.2.1", "security.curve": "keys"}, "Only you and clients with an access key can"),
    ],
)
def test_a_group_is_private_unless_it_has_keys_or_a_network_address(
    settings: dict[str, object], line: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def describe(config: Config, is_last: bool) -> None:
        raise InterruptedError(who_can_run_code(config))

    monkeypatch.setattr(own_group, "_Group", describe)
    with pytest.raises(InterruptedError, match=line):
        ray_sched.start(settings)
