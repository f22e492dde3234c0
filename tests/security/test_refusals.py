"""Where a client finds its access keys, and the errors when a group refuses it."""

from __future__ import annotations

import shutil
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

import ray_sched
from ray_sched.cli import key_files
from ray_sched.cli.main import main
from ray_sched.client import connecting
from ray_sched.cloudburst import CloudburstConnection
from ray_sched.config import Config
from ray_sched.errors import AccessDeniedError, ConfigError, NotRunningError, TimedOutError
from ray_sched.runtime import nesting
from ray_sched.wire.curve import Keys
from ray_sched.wire.ports import RELAY
from tests.actors.in_process import group
from tests.addresses import module_address
from tests.programs.conftest import Program
from tests.security.conftest import HOST
from tests.waiting import WAIT_S, eventually

OTHER_HOST = module_address(__name__)
each_route = pytest.mark.parametrize("host", [HOST, f"{HOST}:{RELAY}"], ids=["direct", "relay"])


@pytest.fixture
def program(actors: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    """This process counts as a program, although it has executors."""
    monkeypatch.setattr(nesting, "home", None)


@pytest.fixture
def elsewhere(program: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """This program is not on the group's machine."""
    monkeypatch.setattr(connecting, "keys_folder_at", lambda address: None)


@each_route
@pytest.mark.usefixtures("elsewhere")
def test_a_refusal_says_what_is_missing(host: str, keys_folder: Path, tmp_path: Path) -> None:
    def connect(keys: Path | None) -> None:
        with pytest.raises(NotRunningError) as raised:  # no time-out can be the reason
            ray_sched.connect(host, timeout_s=3600, keys=keys)
        assert type(raised.value) is AccessDeniedError
        raise raised.value

    with pytest.raises(AccessDeniedError, match=r"requires access keys.*RAY_SCHED_KEYS=FOLDER"):
        connect(None)
    mallory = key_files.new("mallory", tmp_path)
    with pytest.raises(AccessDeniedError, match=r"differs from .*mallory/group\.key"):
        connect(mallory)
    shutil.copy(keys_folder / "group.key", mallory)
    with pytest.raises(AccessDeniedError, match=r"does not admit the access key in .*mallory"):
        connect(mallory)


@pytest.mark.usefixtures("elsewhere")
def test_one_variable_serves_every_client(keys_folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAY_SCHED_HOST", HOST)
    monkeypatch.setattr(connecting, "_clients", {})
    square = ray_sched.function(lambda x: x * x)
    for _ in range(2):  # the group does not count as down afterwards
        with pytest.raises(AccessDeniedError):
            square(3).result(WAIT_S)
    assert "RAY_SCHED_KEYS" in CliRunner().invoke(main, ["jobs"]).output
    monkeypatch.setenv("RAY_SCHED_KEYS", str(keys_folder / "nobody"))
    with pytest.raises(ConfigError, match=r"RAY_SCHED_KEYS: .*nobody"):
        ray_sched.connect()

    monkeypatch.setenv("RAY_SCHED_KEYS", str(keys_folder / "clients/alice"))
    with closing(connecting.default_client()):
        assert square(3).result(WAIT_S) == 9
    with ray_sched.connect() as client:
        client.function(abs, name="absolute")
    assert CliRunner().invoke(main, ["call", "absolute", "--", "-2"]).output == "2\n"
    with closing(CloudburstConnection(HOST, "127.0.0.1", local=True)) as cloudburst:
        cloudburst.response_timeout_s = WAIT_S
        cloudburst.register(lambda library, x: -x, "minus")
        cloudburst.register_dag("negate", ["minus"], [])
        assert cloudburst.call_dag("negate", {"minus": [1]}, direct_response=True) == -1


@each_route
@pytest.mark.usefixtures("program")
def test_the_owner_needs_nothing_on_the_head(host: str) -> None:
    with ray_sched.connect(host) as client:
        client.function(abs, name="absolute")
    assert CliRunner().invoke(main, ["call", "absolute", "--host", host, "--", "-2"]).output == "2\n"


def test_functions_make_no_calls_without_the_setting(alice: ray_sched.Client) -> None:
    with pytest.raises(AccessDeniedError, match=r"security\.functions_call"):
        alice.submit(lambda: ray_sched.connect().list()).result(WAIT_S)


@pytest.mark.parametrize("port", ["", f":{RELAY}"])
def test_functions_call_with_the_setting(port: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    key_files.new("alice", tmp_path)
    settings = {"security.curve": str(tmp_path), "security.functions_call": True}
    home = nesting.Home(OTHER_HOST, OTHER_HOST, 1, Keys.of_executor(str(tmp_path)))
    monkeypatch.setattr(nesting, "home", home)
    with (
        group(Config(host=OTHER_HOST).replace(**settings, **{"executor.runtime_dir": str(tmp_path)})),
        # A module may name the keys of the web server, which its release does not have.
        closing(ray_sched.connect(OTHER_HOST + port, keys="keys/clients/web", timeout_s=WAIT_S)) as client,
    ):
        assert client.list() == []


DJANGO = """
import contextlib, django, pytest, ray_sched
from django.core.management import call_command
from django.db import transaction
from ray_sched.client import connecting

connecting.keys_folder_at = lambda address: None  # not on the group's machine
django.setup()
call_command("migrate", verbosity=0)
from ray_sched.django.models import OutboxRow
from shop.tasks import charge

for context in (transaction.atomic(), contextlib.nullcontext()):
    with pytest.raises(ray_sched.AccessDeniedError, match="RAY_SCHED_KEYS"), context:
        charge.enqueue(1)
assert OutboxRow.objects.count() == 0
assert "RAY_SCHED_KEYS" in charge.get_backend().outbox_error()
"""


@pytest.mark.usefixtures("actors")
def test_djangos_enqueue_raises_the_refusal_and_leaves_no_row(tmp_path: Path) -> None:
    folder = shutil.copytree(Path(__file__).parents[2] / "examples/shop", tmp_path / "project")
    Program(folder, HOST).run("-c", DJANGO, DJANGO_SETTINGS_MODULE="settings")


@pytest.mark.usefixtures("program")
@pytest.mark.slow
def test_a_connected_client_learns_that_its_group_refuses_it_now(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    def running(**settings: Any) -> Any:
        return group(Config(host=OTHER_HOST).replace(**{"executor.runtime_dir": str(tmp_path)}, **settings))

    monkeypatch.setenv("RAY_SCHED_KEYS", str(key_files.new("bob", tmp_path / "keys")))
    with ExitStack() as stack:
        with running():
            # The variable does not count for the user's own group without keys.
            client = stack.enter_context(closing(ray_sched.connect(OTHER_HOST, timeout_s=WAIT_S)))
            request.getfixturevalue("elsewhere")
            with pytest.raises(AccessDeniedError, match=r"uses no access keys.*unset RAY_SCHED_KEYS"):
                ray_sched.connect(OTHER_HOST, timeout_s=WAIT_S)
        with running(**{"security.curve": str(tmp_path / "keys")}):
            for ask in (client.list, lambda: client.get("key"), client.apps):
                with pytest.raises(AccessDeniedError, match="requires access keys") as raised:
                    ask()
                assert isinstance(raised.value, TimedOutError)

        def is_admitted() -> bool:
            try:
                return client.list() == []
            except AccessDeniedError:
                return False

        with running():
            eventually(is_admitted, "the client continues")
