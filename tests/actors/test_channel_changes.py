"""Clients and executors go on when the next Ingress needs another kind of channel, as after an upgrade."""

from __future__ import annotations

from contextlib import ExitStack, closing
from unittest import mock

import pytest

import ray_sched
from ray_sched.cluster import names
from ray_sched.config import Config
from ray_sched.executor.executor_server import ExecutorServer
from ray_sched.ingress.local_peers import LocalPeers
from tests.actors.in_process import group
from tests.actors.neighbours import HOST
from tests.waiting import WAIT_S, eventually


@pytest.mark.slow
def test_calls_go_on_from_local_channels_to_zeromq_and_back(tmp_path):
    config = Config(host=HOST).replace(**{"executor.count": 0, "executor.runtime_dir": str(tmp_path)})
    runs = tmp_path / "runs"

    def note(text):
        with runs.open("a") as file:
            file.write(text)
        return text

    with ExitStack() as outlasting:
        client = None
        for step, local_peers in ("a", 2), ("b", 0), ("c", 1):  # a client stays with ZeroMQ
            with ExitStack() as stack:
                if not local_peers:
                    stack.enter_context(mock.patch.object(LocalPeers, "listen"))
                actors = stack.enter_context(group(config))
                if client is None:
                    executor = ExecutorServer(config, 0)
                    executor.start()
                    outlasting.callback(executor.stop)
                    client = outlasting.enter_context(closing(ray_sched.connect(HOST)))
                table = actors[names.INGRESS]._loop.calls.table
                eventually(lambda: table.native, "the Ingress knows the executor")  # noqa: B023
                assert client.submit(note, step).result(WAIT_S) == step
                channels = actors[names.INGRESS]._loop.out.local
                eventually(lambda: len(channels) == local_peers, "the peers have their channels")  # noqa: B023
                assert client.submit(note, step.upper()).result(WAIT_S) == step.upper()
    assert runs.read_text() == "aAbBcC"
