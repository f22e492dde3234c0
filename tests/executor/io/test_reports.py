"""The statuses of an executor, and the journal of its outcomes."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from typing import Any

import pytest

from ray_sched.core.runs.outcomes import MAX_SAVED_BYTES
from ray_sched.journal.record_file import read
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import message_types
from tests.executor.bench import Bench
from tests.executor.played_ingress import arguments_of
from tests.waiting import eventually


def test_an_ingress_that_does_not_know_the_session_gets_a_status(bench: Bench) -> None:
    bench.start(config=bench.config.replace(**{"constants.status_period_s": 600.0}))
    bench.ingress.push(pb.Run(), message_types.RUN)
    assert len({status.session for status in bench.statuses(count=2)}) == 1


def test_a_message_of_an_unknown_type_is_counted(bench: Bench) -> None:
    executor = bench.start()
    bench.ingress.push(pb.Lookup(), message_types.LOOKUP)
    eventually(lambda: executor.status()["bad_messages"] == 1)


def test_large_results_of_a_batch_do_not_share_a_status(bench: Bench) -> None:
    """Together they might be more than the Ingress takes."""
    bench.register("large", lambda library, sizes: [*map(bytes, sizes)])
    bench.start()
    header = pb.CallHeader(name="large", step=pb.Step(dag="d", batching=True))
    runs = bench.ingress.batch([(header, arguments_of(MAX_SAVED_BYTES))] * 3)
    assert [len(bench.ingress.result(run)) for run in runs] == [MAX_SAVED_BYTES] * 3
    assert max(status.ByteSize() for status in bench.statuses()) < 2 * MAX_SAVED_BYTES


def test_calls_run_while_the_disk_is_full_and_the_journal_is_written_again_later(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def no_space(*arguments: Any) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    bench.register("large", lambda library: bytes(MAX_SAVED_BYTES // 2))
    bench.start(config=bench.config.replace(**{"constants.status_period_s": 0.1}))
    (journal,) = tmp_path.glob("*.outcomes")
    with monkeypatch.context() as full:
        full.setattr(os, "posix_fallocate", no_space)
        for _ in range(3):
            run = bench.ingress.run("large", reply_to="tcp://127.0.0.1:9")  # so the result is in the status
            assert len(bench.ingress.result(run)) == MAX_SAVED_BYTES // 2
        assert "All calls of this process fail if it dies" in caplog.text
        assert not [*read(journal.read_bytes())]
    eventually(lambda: [*read(journal.read_bytes())], "the journal has records again")
