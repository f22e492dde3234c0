"""A client that reaches one port of the group, and to which nobody can connect."""

from __future__ import annotations

import json
import secrets
import sys
import threading
from multiprocessing.managers import BaseManager
from pathlib import Path

import pytest

import ray_sched
from ray_sched.client import connecting
from ray_sched.client.client import Client
from ray_sched.client.transport.port_probe import find_ports
from ray_sched.cluster.group import Group
from ray_sched.wire.ports import CONNECT, RELAY
from tests.one_port import program_with_ports
from tests.system.conftest import CONFIG

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(900)]


class Groups(BaseManager):
    """Lets the tests in the namespace use the group's handle."""


@pytest.mark.nightly
def test_all_tests_of_the_api_pass_over_one_port(group: Group, tmp_path: Path) -> None:
    key = secrets.token_hex()
    Groups.register("group", lambda: group)
    server = Groups(address=f"{tmp_path}/group", authkey=key.encode()).get_server()
    threading.Thread(target=server.serve_forever, daemon=True).start()
    # The first function of test_api causes a warning about ONE_PORT. test_prints would find it in its logs.
    files = [f"tests/system/test_{name}.py" for name in ("api", "generators", "prints")]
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
    print(client.submit(pow, 2, 10).result(60), client._connection.group_address)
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
        assert str(client._connection.group_address) == CONFIG.host
        assert client.submit(pow, 2, 10).result(60) == 1024


WITHOUT_RAY = """
import json, sys
sys.modules["ray"] = None
from click.testing import CliRunner
from ray_sched.cli.main import main
results = [CliRunner().invoke(main, [*each.split(), "--host", "localhost:15009"]) for each in sys.argv[1:]]
print(json.dumps([result.output if result.exit_code == 0 else repr(result) for result in results]))
"""


def test_the_commands_that_only_read_need_one_port_and_no_ray(group: Group, client: Client) -> None:
    def say(text):  # Ray may have replaced `print`, and its name
        print(text)

    call = client.submit(say, "said on a far machine")
    call.result(60)
    # An earlier test may have printed 20,000 lines since the last one of the log.
    commands = ["status", f"why {call.id}", f"logs {call.id}", "logs -n 100000", "apps", "jobs", "schedules"]
    program = [sys.executable, "-c", WITHOUT_RAY, *commands]
    with program_with_ports(program, CONFIG.host, {15009: RELAY}) as laptop:
        output, _ = laptop.communicate()
    status, why, prints, logs, *lists = json.loads(output)
    assert status.startswith(f"Group {group.name}: ") and "not answering" not in status
    assert "Web page: http://" in status and "secret" not in status
    assert "last event:" in why
    assert prints == "[say] said on a far machine\n"
    assert "said on a far machine\n" in logs and "level=INFO" in logs
    assert not any(text.startswith("<Result") for text in lists), lists
