"""Converts what earlier versions have stored of functions, DAGs and apps. No other module knows those forms.

The Scheduler migrates before it reads anything else, and then leaves a mark in the store. It uses only Anna's
protocol, so this works for an external store, too. A restored backup lacks the mark, and is migrated again.

Each step writes the new form before it removes the old one, so it can be repeated after a crash.

The tables of the embedded store have their steps in `kvs/store_file.py`, dictionaries in
`client/dictionary_migration.py`, and the names in pickles are in `serialization/moved.py`.
"""

from __future__ import annotations

import io
import json
import logging
import os
import re
import zipfile
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from blake3 import blake3

from ray_sched.config import Config
from ray_sched.core.catalog.members import catalog_name
from ray_sched.core.catalog.nameless_releases import digest_of
from ray_sched.core.catalog.registry import FUNCTION_RECORDS, FUNCTIONS, KnownDag
from ray_sched.core.catalog.releases import LISTS, ReleaseTable, pieces_prefix, table_key
from ray_sched.errors import BadMessageError, KvsError, LatticeMismatchError
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import LWW, Lattice
from ray_sched.kvs.needs_migration import OLD_DAGS
from ray_sched.kvs.objects import payload_of
from ray_sched.releases.release_files import PIECE_BYTES
from ray_sched.releases.requirements import log_group_packages, without_group_packages
from ray_sched.scheduler.catalog_store import DRAINING, CatalogStore
from ray_sched.scheduler.catalog_versions import DAG, FUNCTION, CatalogVersions, Item
from ray_sched.wire.apps_pb2 import ReleaseFiles
from ray_sched.wire.codec import parse
from ray_sched.wire.internal_pb2 import DagRecord, FunctionRecord
from ray_sched.wire.shared_pb2 import StringSet

log = logging.getLogger(__name__)

MIGRATED: Final = "ray_sched/migrated/6/"
"""The prefix of the marks. The group's name follows, because groups may share a store."""
KINDS: Final = "ray_sched/kinds"
SETTINGS: Final = "ray_sched/function_settings"
DAG_INDEX: Final = "ray_sched/dags/"
INDEX_KEYS: Final = 256
ARCHIVES: Final = "ray_sched/releases/files/"
MANIFEST: Final = "manifest.json"


def migrate(config: Config, kvs: KvsClient, store: CatalogStore, versions: CatalogVersions) -> None:
    """Migrate a group's data, unless that is done. Call `versions.read` first. Raises the store's errors."""
    mark = MIGRATED + config.group_name
    if not kvs.existing([mark]):
        _migrate_to_6(config, kvs, store, versions)
        with suppress(KvsError):  # a group starts with a full store, too
            kvs.put_bytes(mark, b"1")
    if config.has_own_store and kvs.existing([OLD_DAGS]):
        with suppress(KvsError):
            _hold_functions_of_dags(kvs, store, versions)


def _hold_functions_of_dags(kvs: KvsClient, store: CatalogStore, versions: CatalogVersions) -> None:
    """Finish the step in `kvs/needs_migration.py`."""
    for dag in store.load_dags(versions.names(DAG)).values():
        store.hold_functions(dag)
    store.set_draining_dags(store.draining_dags())
    kvs.remove(OLD_DAGS)


def _migrate_to_6(config: Config, kvs: KvsClient, store: CatalogStore, versions: CatalogVersions) -> None:
    _migrate_function_lists(kvs, versions)
    _migrate_dag_index(config, kvs, store, versions)
    _migrate_draining_dags(config, kvs)
    if not config.join:
        _migrate_releases(kvs, table_key(config.kvs.host, config.group_of_apps))


def _migrate_function_lists(kvs: KvsClient, versions: CatalogVersions) -> None:
    """Give records to the functions whose kind or settings only two lists have, as in 0.4 and earlier."""
    lists = kvs.get_many([KINDS, SETTINGS])
    for name, record in _listed_records(lists[KINDS], lists[SETTINGS]).items():
        if not kvs.existing([FUNCTION_RECORDS + name]) and (stored := kvs.get(FUNCTIONS + name)) is not None:
            record.digest = record.digest or digest_of(payload_of(stored))
            with versions.changing(Item(FUNCTION, name)):
                kvs.put_bytes(FUNCTION_RECORDS + name, record.SerializeToString())
            versions.mark_outdated([Item(FUNCTION, name)])
    for key in filter(lists.get, lists):
        kvs.remove(key)


def _listed_records(kinds: Lattice | None, settings: Lattice | None) -> dict[str, FunctionRecord]:
    """Read a `StringSet` of "KIND NAME", and a JSON object with the settings by name."""
    records = defaultdict[str, FunctionRecord](FunctionRecord)
    try:
        for entry in parse(StringSet, payload_of(kinds) if kinds else b"").keys:
            kind, _, name = entry.partition(" ")
            records[name].kind = kind
        for name, each in json.loads(payload_of(settings) if settings else b"{}").items():
            fields = "batch_size", "batch_wait_s", "replicas", "digest"
            records[name].MergeFrom(FunctionRecord(**{field: each[field] for field in fields}))
    except (BadMessageError, ValueError, TypeError, KeyError, AttributeError) as error:
        log.error("key=%s or %s is not valid: register these functions again (%r)", KINDS, SETTINGS, error)
    return records


def _migrate_dag_index(
    config: Config, kvs: KvsClient, store: CatalogStore, versions: CatalogVersions
) -> None:
    """Give records and versions to the DAGs of version 0.4 and earlier.

    `ray_sched/dags/GROUP/NUMBER` had "REPLICAS NAME" for each DAG. At first, one store key had all entries.
    """
    whole = DAG_INDEX + config.group_name
    for key, index in kvs.get_many([whole, *(f"{whole}/{place}" for place in range(INDEX_KEYS))]).items():
        if index is None:
            continue
        replicas = dict(_index_entries(config, key, index))
        records = store.dag_records([*replicas])
        for name, dag in store.load_dags([*replicas]).items():
            record = records.get(name, DagRecord())
            known = KnownDag(dag, record.generation, record.owner or catalog_name(config), replicas[name])
            with versions.changing(Item(DAG, name)):
                store.store_record(known)
            versions.mark_outdated([Item(DAG, name)])
        kvs.remove(key)


def _index_entries(config: Config, key: str, index: Lattice) -> Iterator[tuple[str, int]]:
    try:
        entries = parse(StringSet, index.value if isinstance(index, LWW) else b"").keys
    except BadMessageError as error:
        log.error("key=%s has no valid DAG index: create them again (%s)", key, error)
        return
    for entry in entries:
        number, _, name = entry.partition(" ")
        is_name = 0 < len(name) <= config.constants.max_name_bytes
        if re.fullmatch("[0-9]{1,9}", number) and int(number) <= config.constants.max_executors and is_name:
            yield name, int(number)
        else:
            log.warning("key=%s has an entry that names no DAG, or too many replicas", key)


def _migrate_draining_dags(config: Config, kvs: KvsClient) -> None:
    """Move the deleted DAGs that still have calls. Version 0.4 always stored them under the group's name."""
    old, new = DRAINING + config.group_name, DRAINING + catalog_name(config)
    if old != new and isinstance(stored := kvs.get(old), LWW):
        if not kvs.existing([new]):
            kvs.put_bytes(new, stored.value)
        kvs.remove(old)


def _migrate_releases(kvs: KvsClient, key: str) -> None:
    """Unpack the ZIP archives of version 0.3, and drop the pins of Ray and ray_sched that 0.6 has stored."""
    try:
        table = ReleaseTable(kvs.get_bytes(key))
    except (BadMessageError, LatticeMismatchError):  # `Apps.load` reports it
        return
    before = table.serialized()
    archives = {files for files in table.files() if files.startswith(ARCHIVES)}
    lists = {each.files: LISTS + each.files.removeprefix(ARCHIVES) for each in table.all}
    for archive in archives & lists.keys():
        _unpack(kvs, archive, lists[archive], pieces_prefix(key))
    for release in table.all:
        if release.files in archives:
            release.files = lists[release.files]
        log_group_packages(release.settings.requirements)
        release.settings.requirements[:] = without_group_packages(release.settings.requirements)
    table.offers.update(dict.fromkeys(archives, 0))  # so the table knows them until they are removed
    if table.serialized() != before:
        kvs.put_bytes(key, table.serialized())
    for archive in archives:
        kvs.remove(archive)
        del table.offers[archive]
    if archives:
        kvs.put_bytes(key, table.serialized())


def _unpack(kvs: KvsClient, archive_key: str, list_key: str, pieces: str) -> None:
    """Store the files of an archive as pieces and a list."""
    try:
        archive = zipfile.ZipFile(io.BytesIO(kvs.get_bytes(archive_key) or b""))
        contents = {name: archive.read(name) for name in archive.namelist()}
        manifest = json.loads(contents.pop(MANIFEST))
    except (zipfile.BadZipFile, KeyError, ValueError) as error:
        log.error("key=%s has no valid release: deploy its app again (%r)", archive_key, error)
        return
    folder, origins = manifest["folder"], manifest["origins"]

    def relative(name: str) -> bytes:
        """Return the path of a file or folder of the archive, relative to the project's folder."""
        origin = origins.get(re.split("[./]", name)[0], folder)
        return os.fsencode(os.path.relpath(os.path.join(origin, name), folder))

    tops = sorted({name.partition("/")[0] for name in contents})
    files = ReleaseFiles(
        folder=os.fsencode(folder),
        roots=[b".", *(path for path in map(relative, tops) if path.startswith(b"../"))],
        environments=[os.fsencode(os.path.relpath(entry, folder)) for entry in manifest["path"]],
        path=dict.fromkeys(os.path.dirname(relative(top)) or b"." for top in tops),
        package_path=map(os.fsencode, manifest["path"]),
        python=manifest["python"],
    )
    for name, content in contents.items():
        # These releases run in any folder with the project's path, so no file may be compared with it.
        file = files.files.add(path=relative(name), size=len(content), is_ignored=True)
        for start in range(0, len(content), PIECE_BYTES):
            piece = content[start : start + PIECE_BYTES]
            file.pieces.append(blake3(piece).digest())
            kvs.put_bytes(pieces + file.pieces[-1].hex(), piece)
    kvs.put_bytes(list_key, files.SerializeToString())
