"""The Ingress refuses names that are too long, whichever client sends them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from ray_sched.errors import BadMessageError
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import jobs_pb2
from ray_sched.wire.sizes import MAX_CALL_KEY_BYTES, MAX_NAME_BYTES
from tests.ingress.handlers import WorldWithFiles
from tests.world.messages import ADDRESS, PEER

LONG = "ä" * (MAX_NAME_BYTES // 2 + 1)


@pytest.fixture
def ingress(tmp_path: Path) -> WorldWithFiles:
    return WorldWithFiles(tmp_path).begin()


def submit(**fields: Any) -> pb.Submit:
    header = pb.CallHeader(**{"name": "f", "caller": "a", "reply_to": ADDRESS, **fields})
    return pb.Submit(batches=[pb.Batch(header=header.SerializeToString(), ids=["a-1"], arguments=[b""])])


@pytest.mark.parametrize(
    "fields",
    [
        {"options": {"key": "k" * 5_000_000}},
        {"options": {"key": "k" * (MAX_CALL_KEY_BYTES + 1)}},
        {"options": {"lock": LONG}},
        {"options": {"retries": 1, "retry_on": ["builtins:OSError", LONG]}},
        {"name": LONG},
        {"fingerprint": LONG},
        {"traceparent": LONG},
        {"origin": LONG},
        {"locations": [LONG]},
        {"outer_locks": {LONG: "a-0"}},
        {"outer_locks": {"lock": LONG}},
        {"is_dag": True, "continuation": {"name": "d", "call": {"output_key": LONG}}},
    ],
    ids=lambda fields: str(fields)[:40],
)
def test_a_call_with_a_long_text_is_refused(ingress: WorldWithFiles, fields: dict[str, Any]) -> None:
    (reason,) = ingress.request(submit(**fields)).reasons
    assert "bytes: the limit is" in reason and len(reason) < 200
    assert not ingress.handler.owner.table.calls


def test_the_longest_key_is_accepted(ingress: WorldWithFiles) -> None:
    assert not ingress.request(submit(options={"key": "k" * MAX_CALL_KEY_BYTES})).refused
    assert ingress.finish_all() == ["a-1"]


def test_a_schedule_with_a_long_text_is_refused(ingress: WorldWithFiles) -> None:
    header = pb.CallHeader(name="f", options={"lock": LONG}).SerializeToString()
    schedule = jobs_pb2.Schedule(name="nightly", cron="0 3 * * *", header=header)
    with pytest.raises(BadMessageError, match="the field 'lock' has 1026 bytes"):
        ingress.handler.jobs.on_schedule(schedule.SerializeToString(), PEER, ingress.now)


def test_of_the_name_of_a_program_only_the_start_is_kept(ingress: WorldWithFiles) -> None:
    ingress.handler.on_program("0123456789abcdef", ADDRESS, "p" * 10**6, 1, ingress.now)
    assert [*ingress.handler.programs.names.values()] == ["p" * MAX_NAME_BYTES]
