"""With `examples/outbox.py`, each committed order gets exactly one job."""

from __future__ import annotations

import importlib
import runpy
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import ray_sched
from ray_sched import local
from tests.waiting import WAIT_S

pytestmark = pytest.mark.slow


@pytest.fixture
def outbox(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    monkeypatch.setenv("DATABASE_URL", f"sqlite:///{tmp_path}/shop.db")
    monkeypatch.syspath_prepend(Path(__file__).parents[1] / "examples")
    module = importlib.import_module("outbox")
    monkeypatch.setattr(module, "ROWS_AT_ONCE", 2)
    yield module
    module.engine.dispose()
    del sys.modules["outbox"]


def test_each_committed_order_gets_one_job(
    outbox: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from fastapi.testclient import TestClient

    def order() -> None:
        TestClient(outbox.app).post("/orders?article=tea").raise_for_status()

    def rows(table: type) -> list[Any]:
        with outbox.sessions() as session:
            return [*session.query(table)]

    with local.start({"kvs.path": str(tmp_path / "jobs.db")}, ray_local_mode=False) as group:
        monkeypatch.setenv("RAY_SCHED_HOST", group.config.address)
        with ray_sched.connect() as client:
            client.pause("*")
        assert outbox.send_all.name == "outbox.send_all"  # this registers the module, in place of `deploy`
        runpy.run_path(outbox.__file__, run_name="__main__")["engine"].dispose()
        order()
        assert not rows(outbox.UnsentJob)
        with mock.patch.object(outbox, "delete", side_effect=OSError("a crash after the enqueue")):
            order()

    order()  # the group is down
    with outbox.sessions() as session:
        outbox.add_job(session, "write_invoice", 99)
        session.flush()
        session.rollback()
        session.add(outbox.UnsentJob(key="0", function="removed", args=[]))
        session.commit()
    assert len(rows(outbox.UnsentJob)) == 3

    with local.start(group.config, ray_local_mode=False), ray_sched.connect() as client:
        try:
            sending = client.run_now(schedule="outbox")
        except ray_sched.RefusedError:  # its time has come already
            sending = client.future(str(client.schedules()[0].last_job))
        client.resume("*")
        assert str(sending.exception(WAIT_S)) == "unsent rows in the outbox: 1, such as 0"
        jobs = client.jobs(function=outbox.write_invoice)
        assert [client.future(job.id).result(WAIT_S) for job in jobs] == [None] * 3
    assert [each.is_invoiced for each in rows(outbox.Order)] == [True] * 3
    assert [each.key for each in rows(outbox.UnsentJob)] == ["0"]
