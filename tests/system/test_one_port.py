"""A client that reaches one port of the group, and to which nobody can connect."""

from __future__ import annotations

import secrets
import sys
import threading
from multiprocessing.managers import BaseManager
from pathlib import Path

import pytest

from ray_sched.cluster.group import Group
from ray_sched.wire.ports import CONNECT, RELAY
from tests.one_port import program_with_ports
from tests.system.conftest import CONFIG

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(900)]


class Groups(BaseManager):
    """Lets the tests in the namespace use the group's handle."""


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


def test_a_client_finds_out_that_nobody_can_connect_to_it(group: Group) -> None:
    program = """
import ray_sched
with ray_sched.connect("127.0.0.1") as client:
    print(client.submit(pow, 2, 10).result(60), client._connection.host)
"""
    command, ports = [sys.executable, "-c", program], {CONNECT: CONNECT, RELAY: RELAY}
    with program_with_ports(command, CONFIG.host, ports) as client:
        output, _ = client.communicate()
    assert output == "1024 127.0.0.1:5009\n"
