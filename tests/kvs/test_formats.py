"""Stores that earlier versions have written.

`format_1.db` is what the version of commit 7a6cfed left behind. Each later format gets a file, too, with the
same content: `python -m tests.kvs.write_example tests/kvs/format_8.db`.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from ray_sched.client.state import Counter, SharedDict, SharedSet, State
from ray_sched.config import Config
from ray_sched.errors import KvsError
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import Lattice, MultiCausal, OrderedSetLattice, Priority
from ray_sched.kvs.store import Store
from ray_sched.scheduler.catalog_store import CatalogStore
from ray_sched.scheduler.catalog_versions import CatalogVersions
from ray_sched.scheduler.migrations import migrate
from ray_sched.serialization.values import loads
from tests.kvs.store_files import FILES

from .conftest import read, serve

WRITTEN_AT = 1_798_073_343.0
GROUP = "127.0.2.150"
MIGRATE_AND_DIE = """
import os, sys
from ray_sched.kvs.store import Store
from ray_sched.kvs.store_file import StoreFile

StoreFile.accept = lambda file: os._exit(9)
Store(sys.argv[1])
"""


@pytest.fixture(params=FILES, ids=lambda file: file.stem)
def path(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    return Path(shutil.copy(request.param, tmp_path / "store.db"))


def contents(path: Path) -> dict[str, Lattice | None]:
    with closing(Store(str(path), clock=lambda: WRITTEN_AT)) as store:
        keys = store.keys()
        return {key: read(store, key) for key in keys}


def test_everything_is_there(path: Path, ip: str, stack: ExitStack) -> None:
    store = stack.enter_context(closing(Store(str(path), clock=lambda: WRITTEN_AT)))
    serve(ip, stack, store)
    kvs = stack.enter_context(KvsClient(ip, ip))
    state = State(kvs, lambda: pytest.fail("nothing is pickled here"))
    hits, tags, cart = Counter(state, "hits"), SharedSet(state, "tags"), SharedDict(state, "cart")
    assert (hits.value, tags.value, cart.value) == (69_995, {"new", "old", 3}, {"apples": 3})
    assert loads(kvs.get_bytes("greeting") or b"") == "hello"
    assert kvs.get_bytes("large") == bytes(range(256)) * 80
    assert kvs.get("ordered") == OrderedSetLattice(frozenset((b"a", b"b")))
    assert kvs.get("lowest") == Priority(1.5, b"v")
    causal = kvs.get("causal")
    assert isinstance(causal, MultiCausal) and causal.vector_clock == {"a": 1, "b": 1}
    assert (causal.values, causal.dependencies) == ({b"one", b"two"}, {"other": {"a": 2}})

    config = Config().replace(host=GROUP)
    catalog = CatalogStore(config, kvs)
    assert sorted(catalog.functions()) == ["report", "square"]
    assert kvs.get_bytes("funcs/square") == b"code of square"
    migrate(config, kvs, catalog, CatalogVersions(kvs, GROUP))
    assert catalog.dag_records(["pipeline"])["pipeline"].replicas == 2
    (dag,) = catalog.load_dags(["pipeline"]).values()
    assert [function.name for function in dag.functions] == ["square", "report"]
    assert kvs.get_bytes("funcs/module.f~0123456789ab") == b"generated"

    hits.add(5)
    tags.add("newest")
    assert (hits.value, tags.value) == (70_000, {"new", "old", 3, "newest"})


def test_a_crash_during_the_migration_loses_nothing(path: Path) -> None:
    before = contents(Path(shutil.copy(path, path.with_name("other.db"))))
    died = subprocess.run([sys.executable, "-c", MIGRATE_AND_DIE, str(path)], check=False)
    assert died.returncode == 9
    assert contents(path) == before


def test_a_file_of_a_newer_version_is_refused_and_not_touched(path: Path) -> None:
    """The newer version was killed, so that its last write is in SQLite's log."""
    update = "import os, sqlite3, sys; file = sqlite3.connect(sys.argv[1], isolation_level=None); "
    update += "file.execute('PRAGMA journal_mode=WAL'); file.execute('PRAGMA user_version=1000'); os._exit(0)"
    subprocess.run([sys.executable, "-c", update, str(path)], check=True)
    log = path.with_name(f"{path.name}-wal")
    before = path.read_bytes(), log.read_bytes()
    assert before[1]
    with pytest.raises(KvsError, match=r"written by a newer version of ray-sched \(format 1000\)"):
        Store(str(path))
    assert (path.read_bytes(), log.read_bytes()) == before
