"""The migration of a group's data, in both kinds of store. `tests/released` has real stores."""

from __future__ import annotations

import io
import json
import zipfile
from collections.abc import Iterator
from contextlib import ExitStack, closing
from itertools import count
from typing import Any

import pytest

from ray_sched.config import Config
from ray_sched.core.catalog.members import catalog_name
from ray_sched.core.catalog.nameless_releases import digest_of
from ray_sched.core.catalog.registry import FUNCTION_RECORDS, FUNCTIONS, KnownDag
from ray_sched.core.catalog.releases import LISTS, RETIRED, SERVING, ReleaseTable, pieces_prefix, table_key
from ray_sched.errors import KvsError
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.server import KvsServer
from ray_sched.kvs.store import Store
from ray_sched.releases import release_files
from ray_sched.scheduler.catalog_store import DRAINING, CatalogStore
from ray_sched.scheduler.catalog_versions import FUNCTION, CatalogVersions, Item
from ray_sched.scheduler.migrations import ARCHIVES, DAG_INDEX, KINDS, MIGRATED, SETTINGS, migrate
from ray_sched.wire.apps_pb2 import AppRelease, AppReleases, FilesOffer, ReleaseFiles, ReleaseSettings
from ray_sched.wire.internal_pb2 import FunctionRecord
from ray_sched.wire.shared_pb2 import StringSet
from tests.dags import dag
from tests.waiting import WAIT_S
from tests.wire.fakes import Pusher
from tests.wire.fakes.anna import FakeAnna

SETTINGS_OF_4967EBC7 = (
    b'{"f": {"batch_size": 8, "batch_wait_s": 0.0, "replicas": 2, "version": 1766741560000000, '
    b'"digest": "5d41402abc4b2a76", "program": ""}}'
)
LARGE = b"x" * (release_files.PIECE_BYTES + 1)


class OldStore:
    """A store with the data of earlier versions."""

    def __init__(self, config: Config, kvs: KvsClient) -> None:
        self.config, self.kvs = config, kvs
        self.catalog = CatalogStore(config, kvs)
        self.index = DAG_INDEX + config.group_name
        self.apps = table_key(config.kvs.host, config.group_of_apps)

    def write(self, weights: bytes = b"1") -> None:
        kvs = self.kvs
        for name in "f", "only kind", "recorded":
            kvs.put_bytes(FUNCTIONS + name, b"code")
            kvs.remove(FUNCTION_RECORDS + name)
        kvs.put_bytes(FUNCTION_RECORDS + "recorded", FunctionRecord(kind="new").SerializeToString())
        kinds = ["gpu f", "fast only kind", "old recorded", "gpu removed"]
        kvs.put_bytes(KINDS, StringSet(keys=kinds).SerializeToString())
        kvs.put_bytes(SETTINGS, SETTINGS_OF_4967EBC7)

        for name in "a", "with space", "b":
            kvs.put_bytes(name, dag(name, "f").SerializeToString())
        entries = ["2 a", "1 with space", "no number", "1 deleted"]
        kvs.put_bytes(self.index, StringSet(keys=entries).SerializeToString())
        kvs.put_bytes(f"{self.index}/7", StringSet(keys=["0 b"]).SerializeToString())
        kvs.put_bytes(f"{self.index}/8", b"\xff\xff")

        self.catalog.set_draining_dags([KnownDag(dag("gone", "f"), 1, "", 0)])
        draining = kvs.get_bytes(DRAINING + catalog_name(self.config))
        kvs.remove(DRAINING + catalog_name(self.config))
        kvs.put_bytes(DRAINING + self.config.group_name, draining or b"")

        manifest = {"folder": "/srv/shop", "origins": {"shop": "/srv/shop/src", "tools": "/srv/lib"}}
        with zipfile.ZipFile(buffer := io.BytesIO(), "w", zipfile.ZIP_DEFLATED) as archive:
            archive.writestr("manifest.json", json.dumps({**manifest, "path": [], "python": "3.11"}))
            archive.writestr("shop/__init__.py", b"")
            archive.writestr("shop/weights", weights)
            archive.writestr("tools.py", b"pass")
        for id in "live", "unused":
            kvs.put_bytes(ARCHIVES + id, buffer.getvalue())
        pins = ReleaseSettings(requirements=["flavour==1", "ray==2.53.0", "ray-sched==0.6.0"])
        releases = [
            AppRelease(app="shop", number=1, state=RETIRED, files=ARCHIVES + "live"),
            AppRelease(app="shop", number=2, state=RETIRED, files=ARCHIVES + "lost"),
            AppRelease(app="shop", number=3, state=SERVING, files=ARCHIVES + "live", copy_of=1),
            AppRelease(app="pinned", number=1, state=SERVING, files=LISTS + "pinned", settings=pins),
        ]
        table = AppReleases(releases=releases, offers=[FilesOffer(files=ARCHIVES + "unused")])
        kvs.put_bytes(self.apps, table.SerializeToString())

    def migrate(self, config: Config | None = None) -> None:
        config = config or self.config
        versions = CatalogVersions(self.kvs, config.address)
        versions.read()
        migrate(config, self.kvs, CatalogStore(config, self.kvs), versions)

    def check(self, weights: bytes = b"1") -> None:
        assert self.catalog.function_records(["f", "only kind", "recorded", "removed"]) == {
            "f": FunctionRecord(digest="5d41402abc4b2a76", kind="gpu", batch_size=8, replicas=2),
            "only kind": FunctionRecord(digest=digest_of(b"code"), kind="fast"),
            "recorded": FunctionRecord(kind="new"),
        }
        versions = CatalogVersions(self.kvs, self.config.address)
        versions.read()
        with versions.outdated() as items:
            assert {Item(FUNCTION, "f"), Item(FUNCTION, "only kind")} <= items

        records = self.catalog.dag_records(["a", "with space", "b", "deleted"])
        assert {name: each.replicas for name, each in records.items()} == {"a": 2, "with space": 1, "b": 0}
        assert [each.dag.name for each in self.catalog.draining_dags()] == ["gone"]

        table = ReleaseTable(self.kvs.get_bytes(self.apps))
        assert [each.files for each in table.all] == [LISTS + id for id in ("live", "lost", "live", "pinned")]
        assert (table.offers, table.all[-1].settings.requirements) == ({}, ["flavour==1"])
        files = ReleaseFiles.FromString(self.kvs.get_bytes(LISTS + "live") or b"")
        contents = {
            file.path: b"".join(self._piece(each) for each in release_files.pieces_of(files, file))
            for file in files.files
        }
        assert contents == {
            b"src/shop/__init__.py": b"",
            b"src/shop/weights": weights,
            b"../lib/tools.py": b"pass",
        }
        assert (files.roots, files.path) == ([b".", b"../lib/tools.py"], [b"src", b"../lib"])
        old = [self.index, f"{self.index}/7", f"{self.index}/8", ARCHIVES + "live", ARCHIVES + "unused"]
        assert self.kvs.existing([*old, KINDS, SETTINGS]) == []

    def _piece(self, piece: release_files.FilePiece) -> bytes:
        content = self.kvs.get_bytes(pieces_prefix(self.apps) + piece.hash.hex()) or b""
        assert piece.is_hash_of(content) and piece.size == len(content)
        return content


@pytest.fixture(params=["embedded", "anna"])
def old(request: pytest.FixtureRequest, ip: str) -> Iterator[OldStore]:
    with ExitStack() as stack:
        config = Config(host=ip)
        if request.param == "anna":
            stack.enter_context(closing(FakeAnna(ip, stack.enter_context(closing(Pusher())))))
            config = config.replace(**{"kvs.host": ip})
        else:
            server = KvsServer(ip, Store())
            server.start()
            stack.callback(server.stop)
        yield OldStore(config, stack.enter_context(KvsClient(ip, ip, timeout_s=WAIT_S)))


def test_everything_is_migrated_once(old: OldStore) -> None:
    old.write(LARGE)
    old.migrate()
    old.check(LARGE)
    old.kvs.put_bytes(old.index, b"\xff")
    old.migrate()
    assert old.kvs.existing([old.index]) == [old.index]


def test_a_group_migrates_only_its_own_dags(old: OldStore) -> None:
    old.write()
    old.migrate(old.config.replace(group="other", **{"kvs.host": old.config.host}))
    assert old.catalog.dag_records(["a"]) == {}
    old.migrate()
    old.check()


@pytest.mark.slow
def test_a_migration_that_stops_at_any_write_is_completed(old: OldStore) -> None:
    class CrashError(Exception):
        pass

    def failing(write: Any) -> Any:
        def counted(*arguments: Any) -> None:
            if next(writes) == crash_at:
                raise CrashError
            write(*arguments)

        return counted

    for crash_at in count():
        writes = count()
        old.kvs.remove(MIGRATED + old.config.group_name)
        old.kvs.remove(LISTS + "live")
        old.write(b"%d" % crash_at)
        with pytest.MonkeyPatch.context() as patch:
            for name in "put_bytes", "remove":
                patch.setattr(old.kvs, name, failing(getattr(old.kvs, name)))
            try:
                old.migrate()
                break
            except CrashError:
                pass
        old.migrate()
        old.check(b"%d" % crash_at)
    assert crash_at > 10


def test_a_full_store_without_old_data_needs_no_write(ip: str) -> None:
    server = KvsServer(ip, Store(max_bytes=1))
    server.start()
    with ExitStack() as stack, KvsClient(ip, ip, timeout_s=WAIT_S) as kvs:
        stack.callback(server.stop)
        with pytest.raises(KvsError):
            kvs.put_bytes("key", b"value")
        OldStore(Config(host=ip), kvs).migrate()
