"""Requests wait while the Scheduler restarts. Those that are safe to repeat are carried out then."""

from __future__ import annotations

from concurrent.futures import Future
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

import ray_sched
from ray_sched.cluster.actor_client import ActorClient
from tests.actors.moved_bytes import Machine
from tests.waiting import WAIT_S


@pytest.mark.slow
def test_only_a_request_that_is_not_safe_to_repeat_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def die_before_replying(actor: ActorClient, method: str, *args: Any) -> Future[Any]:
        answer = ask(actor, method, *args)
        if actor.role == "scheduler" and method.startswith("on_") and not args[-1]:
            answer.result(WAIT_S)
            answer = Future()
            answer.set_exception(ray_sched.NotRunningError("it has died"))
        return answer

    ask = ActorClient.ask
    with ExitStack() as stack:
        client = Machine(stack, tmp_path).client
        monkeypatch.setattr(ActorClient, "ask", die_before_replying)
        content = bytes(200_000)  # a small function needs no registration
        assert client.submit(lambda: len(content)).result(WAIT_S) == len(content)
        client.register(lambda library: 1, "one")
        assert "one" in client.list()
        client.register_dag("replaced", ["one"], replace=True)
        assert client.call_dag("replaced").result(WAIT_S) == 1
        with pytest.raises(ray_sched.NoResourcesError, match="may have carried out"):
            client.register_dag("created", ["one"])
        with pytest.raises(ray_sched.NoResourcesError, match="may have carried out"):
            client.delete_dag("replaced")
