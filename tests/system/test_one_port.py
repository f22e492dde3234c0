"""A client that reaches one port of the group, and to which nobody can connect."""

from __future__ import annotations

import secrets
import sys
import threading
from multiprocessing.managers import BaseManager
from pathlib import Path

import pytest

import ray_sched
from ray_sched.client import connecting
from ray_sched.client.transport.port_probe import find_ports
from ray_sched.cluster.group import Group
from ray_sched.wire.ports import CONNECT, RELAY
from tests.one_port import program_with_ports
from tests.system.conftest import CONFIG

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(900)]


class Groups(BaseManager):
    """Lets the tests in the namespace use the group's handle."""


@pytest.mark.slow
def test_all_tests_of_the_api_pass_over_one_port(group: Group, tmp_path: Path) -> None:
    key = secrets.token_hex()
    Groups.register("group", lambda: group)
    server = Groups(address=f"{tmp_path}/group", authkey=key.encode()).get_server()
    threading.Thread(target=server.serve_forever, daemon=True).start()
    files = [f"tests/system/test_{name}.py" for name in ("prints", "generators", "api")]
    command = [sys.executable, "-m", "pytest", "-qx", "-p", "no:cacheprovider", *files]
    environment = {"ONE_PORT": "127.0.0.1:15009", "ONE_PORT_GROUP": f"{tmp_path}/group", "ONE_PORT_KEY": key}
    with program_with_ports(command, CONFIG.host, {15009: RELAY}, **environment) as tests:
        output, _ = tests.communicate()
    assert tests.returncode == 0, output
    assert " passed" in output and "skipped" not in output, output


@pytest.mark.parametrize("reachable", [(CONNECT, RELAY), (RELAY,)], ids=["5000 and 5009", "5009"])
def test_a_client_finds_out_that_it_needs_the_relay(group: Group, reachable: tuple[int, ...]) -> None:
    program = """
import ray_sched
with ray_sched.connect("127.0.0.1") as client:
    print(client.submit(pow, 2, 10).result(60), client._connection.host)
"""
    command, ports = [sys.executable, "-c", program], {port: port for port in reachable}
    with program_with_ports(command, CONFIG.host, ports) as client:
        output, _ = client.communicate()
    assert output == "1024 127.0.0.1:5009\n"


def test_a_client_that_found_only_the_relay_of_a_starting_group_connects_directly(
    group: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    early = [f"{CONFIG.host}:{RELAY}"]
    monkeypatch.setattr(connecting, "find_ports", lambda host: early.pop() if early else find_ports(host))
    with ray_sched.connect(CONFIG.host) as client:
        assert client._connection.host == CONFIG.host
        assert client.submit(pow, 2, 10).result(60) == 1024
