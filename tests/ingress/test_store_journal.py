"""The Ingress goes on with a journal only if it has the store with which that was written.

`killed_with_format_3.tar.gz` has what a kill has left of the version of commit 1031baa2: a store, whose log
has the key `key` and the job `job`, and a journal with that job and the call `plain`.
"""

from __future__ import annotations

import shutil
import sqlite3
import tarfile
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from ray_sched.cli.backup import write_backup
from ray_sched.journal import journal_file
from ray_sched.wire import calls_pb2 as pb
from tests.ingress.handlers import WorldWithFiles
from tests.kvs.store_files import keys
from tests.world.messages import PEER, header


def start(folder: Path, store: str = "store.db") -> WorldWithFiles:
    return WorldWithFiles(folder, **{"kvs.path": str(folder / store) if store else ""}).begin()


def accept(ingress: WorldWithFiles, id: str) -> None:
    """Accept a call. If its id begins with `job`, it is a job that waits for a moment."""
    options = {"detached": True, "delay_s": 10} if id.startswith("job") else {}
    submit = pb.Submit(batches=[pb.Batch(header=header(**options).raw, ids=[id], arguments=[b""])])
    ingress.handler.requests.on_submit(submit.SerializeToString(), PEER, ingress.now)
    ingress.handler.flush(ingress.now)
    ingress.handler.save()  # as before each reply


def kill(ingress: WorldWithFiles) -> set[str]:
    """Return the ids of its calls."""
    ingress.close()
    return {*ingress.handler.owner.table.calls}


def copy_with_sqlite(store: str, copy: str) -> None:
    with closing(sqlite3.connect(store)) as source, closing(sqlite3.connect(copy)) as target:
        source.backup(target)


@pytest.mark.parametrize("calls", [{"plain"}, {"plain", "job"}])
def test_the_own_store_gets_the_journal_at_each_start(tmp_path: Path, calls: set[str]) -> None:
    ingress = start(tmp_path)
    for id in sorted(calls):
        accept(ingress, id)
    kill(ingress)
    assert kill(start(tmp_path)) == kill(start(tmp_path)) == calls
    (tmp_path / "store.db").rename(tmp_path / "renamed.db")
    assert kill(start(tmp_path, "renamed.db")) == calls


@pytest.mark.parametrize("in_place", [False, True])
@pytest.mark.parametrize("copy", [write_backup, copy_with_sqlite])
def test_a_restored_copy_does_not_get_the_journal(
    tmp_path: Path, copy: Callable[[str, str], object], in_place: bool
) -> None:
    store, ingress = tmp_path / "store.db", start(tmp_path)
    accept(ingress, "plain")
    copy(str(store), str(tmp_path / "copy.db"))
    accept(ingress, "job")
    kill(ingress)
    real = store.read_bytes()
    if in_place:
        shutil.copyfile(tmp_path / "copy.db", store)
    restored = start(tmp_path, "store.db" if in_place else "copy.db")
    accept(restored, "job of the copy")
    assert kill(restored) == {"job of the copy"}
    store.write_bytes(real)
    assert kill(start(tmp_path)) == {"plain", "job"}


@pytest.mark.parametrize("other", ["identical.db", "new.db", ""])
def test_the_journal_waits_for_its_store(tmp_path: Path, other: str) -> None:
    ingress = start(tmp_path)
    accept(ingress, "plain")
    kill(ingress)
    shutil.copy(tmp_path / "store.db", tmp_path / "identical.db")
    between = start(tmp_path, other)
    accept(between, "of the other")
    assert kill(between) == {"of the other"}
    assert kill(start(tmp_path)) == {"plain"}


def test_a_copy_from_before_the_start_does_not_get_the_journal(tmp_path: Path) -> None:
    kill(start(tmp_path))
    before = (tmp_path / "store.db").read_bytes()
    ingress = start(tmp_path)
    accept(ingress, "plain")
    kill(ingress)
    (tmp_path / "store.db").write_bytes(before)
    assert kill(start(tmp_path)) == set()


@pytest.mark.parametrize("step", ["ray_sched.ingress.job_file.JobFile.commit", "os.fdatasync"])
def test_a_kill_during_the_start_loses_no_call(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    def die(*arguments: object) -> None:
        raise SystemExit

    ingress = start(tmp_path)
    accept(ingress, "plain")
    kill(ingress)
    for _ in range(2):
        with monkeypatch.context() as patch, pytest.raises(SystemExit):
            patch.setattr(step, die)
            start(tmp_path)
    assert kill(start(tmp_path)) == {"plain"}


def test_a_removed_journal_is_written_again(tmp_path: Path) -> None:
    folder = tmp_path / "runtime"
    folder.mkdir()
    ingress = start(folder, "../store.db")
    accept(ingress, "plain")
    shutil.rmtree(folder)
    ingress.handler.tick(ingress.now + 10)
    kill(ingress)
    assert kill(start(folder, "../store.db")) == {"plain"}


def test_a_journal_of_another_protocol_is_lost_and_its_jobs_are_not(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with tarfile.open(Path(__file__).with_name("killed_with_format_3.tar.gz")) as files:
        files.extractall(tmp_path, filter="data")
    monkeypatch.setattr(journal_file, "BOOT_ID", tmp_path / "boot")
    ingress = start(tmp_path)
    assert [row.id for row in ingress.files.jobs.unshelved()] == ["job"]
    assert kill(ingress) == {"job"}
    assert keys(tmp_path / "store.db") == {"key"}
