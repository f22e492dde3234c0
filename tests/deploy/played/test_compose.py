"""`deploy/compose.yaml` and the image, with played containers."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from ray_sched.cluster.launch.supervisor import INTERRUPTED
from ray_sched.kvs.lattices import LWW
from ray_sched.kvs.store import Store
from ray_sched.serialization.values import loads
from tests.deploy.played.compose import Compose
from tests.deploy.played.containers import Network, skip_unless_possible
from tests.deploy.played.image import OTHER_PYTHON

USE = "import ray_sched; client = ray_sched.connect('scheduler'); "


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("compose")


@pytest.fixture(scope="module")
def network(folder: Path) -> Iterator[Network]:
    skip_unless_possible()
    with Network(folder) as network:
        yield network


@pytest.fixture(scope="module")
def services(network: Network, folder: Path) -> Iterator[Compose]:
    with Compose(network, folder) as services:
        yield services


@pytest.fixture(autouse=True)
def logs(network: Network) -> Iterator[None]:
    yield
    network.print_logs()


@pytest.mark.nightly
def test_one_more_file_turns_access_keys_on(network: Network, tmp_path: Path) -> None:
    """The health check has no variable. This is the first test, because the others share a scheduler."""
    with Compose(network, tmp_path, "compose.keys.yaml") as services:
        assert services.containers["client"].wait() == 0
        scheduler = services.containers["scheduler"]
        nested = "print(client.submit(lambda: ray_sched.connect().submit(abs, -1).result()).result())"
        assert scheduler.execute(["python", "-c", USE + nested]).split()[-1] == "1"
        assert "Only you and clients with an access key" in "".join(
            log.read_text() for log in network.folder.glob("scheduler-*/log")
        )


def test_a_group_and_its_client_in_containers(services: Compose) -> None:
    assert services.containers["client"].wait() == 0


def test_a_program_with_another_version_of_python(services: Compose) -> None:
    if not OTHER_PYTHON.exists():
        pytest.skip("there is no other version of Python: make test-deploy installs it")
    scheduler = services.containers["scheduler"]
    scheduler.execute(["python", "-c", USE + "client.function(lambda x: x + 1, name='of-the-other-version')"])
    program = Path(__file__).parent / "program/main.py"
    assert scheduler.execute([str(OTHER_PYTHON), str(program), "scheduler"]) == "done\n"


def test_it_stops_at_sigterm_and_its_volume_has_the_store(services: Compose, folder: Path) -> None:
    scheduler = services.containers["scheduler"]
    # The program ends, and its calls go on for some seconds: they keep all executors busy.
    endless = "import time; [client.submit(time.sleep, 3) for _ in range(100)]; client.put('kept', 12)"
    scheduler.execute(["python", "-c", USE + endless])
    scheduler.terminate()
    assert scheduler.wait() in (0, INTERRUPTED)  # its last executors may still be starting
    with closing(Store(str(folder / "store/kvs"))) as store:
        kept = store.get("kept")
    assert isinstance(kept, LWW) and loads(kept.value) == 12
