"""`ray-sched why`: the traces of calls and pins through all actors of a group."""

from __future__ import annotations

import re
import threading
from typing import Any

import pytest

import ray_sched
from ray_sched.cli import group_status, trace_report
from ray_sched.client.client import Client
from ray_sched.cluster.group import Group
from tests.system.conftest import CONFIG
from tests.waiting import WAIT_S, eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


def trace(group: Group, name: str, *parts: str) -> str:
    """Return the trace once it contains the parts in this order."""
    texts: list[str] = []

    def is_complete() -> bool:
        texts.append(trace_report.as_text(trace_report.gather(name, group.why(name))))
        return re.search(".*".join(map(re.escape, parts)), texts[-1], re.DOTALL) is not None

    eventually(is_complete, f"the trace of {name} is complete")
    return texts[-1]


def test_calls(client: Client, group: Group) -> None:
    def fails(library: Any, x: Any) -> None:
        raise ValueError(f"secret {x}")

    call = client.register(lambda library, x: x, "why_same")(1)
    assert call.get(WAIT_S) == 1
    trace(group, call.id, "ingress", "why_same", "locality", f"{CONFIG.host}:", "executor-")

    call = client.register(fails, "why_fails")("value")
    with pytest.raises(ray_sched.ExecutionError):
        call.get(WAIT_S)
    assert "secret" not in trace(group, call.id, "why_fails", "ValueError")
    assert "ingress" in trace(group, "no-such-id", "no-such-id")


def test_dags(client: Client, group: Group) -> None:
    client.register(lambda library, x: x + 1, "why_first")
    client.register(lambda library, x: x * x, "why_second")
    client.register_dag("why_line", ["why_first", "why_second"], [("why_first", "why_second")])
    call = client.call_dag("why_line", {"why_first": [1]}, output_key="why_out")
    assert call.get(WAIT_S) == 4
    trace(group, "why_out", "why_line", "why_first", "why_second", "why_out")

    # The creation is a request, which has a trace of its own.
    text = trace(group, "why_line", "policy", "why_first", f"{CONFIG.host}:", "scheduler", "why_line")
    (request,) = set(re.findall(r"\br[0-9a-f]{8}-\d+\b", text))
    trace(group, request, "5004", "why_first", f"{CONFIG.host}:", "why_line")

    client.delete_dag("why_line")
    with pytest.raises(ray_sched.FunctionNotFoundError):
        client.register_dag("why_refused", ["why_nothing"])
    trace(group, "why_refused", "why_refused", "why_nothing")


def test_status_shows_the_id_that_cancels_a_running_step(client: Client, group: Group) -> None:
    client.register(lambda library: 1, "status_first")
    for name in ("status_left", "status_right"):
        client.register(lambda library, x: threading.Event().wait(WAIT_S), name)
    links = [("status_first", "status_left"), ("status_first", "status_right")]
    client.register(lambda library, x, y: x, "status_last")
    links += [("status_left", "status_last"), ("status_right", "status_last")]
    client.register_dag("status_fork", ["status_first", "status_left", "status_right", "status_last"], links)
    call = client.call_dag("status_fork", {})
    shown = re.compile(rf"status_(left|right) for [\d.]+ s \(call {re.escape(call.id)}\)")
    eventually(lambda: shown.search(group_status.as_tables(group_status.of_group(group))))
    client.cancel(call.id)
    client.delete_dag("status_fork")
