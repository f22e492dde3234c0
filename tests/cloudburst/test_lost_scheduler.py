"""Cloudburst's own client waits for ever if the Ingress ends before its reply. Ours raises an error."""

from __future__ import annotations

from contextlib import closing

import pytest

from ray_sched.cloudburst import CloudburstConnection, connection
from ray_sched.errors import NotRunningError, TimedOutError
from tests.addresses import module_address
from tests.ingress.running_loop import CONFIG, running

HOST = module_address(__name__)


def test_a_call_without_a_reply_raises_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    with running(CONFIG.replace(host=HOST)):
        cloud = CloudburstConnection(HOST, HOST, local=True)
    monkeypatch.setattr(connection, "SILENCE_S", 0.2)
    with closing(cloud), pytest.raises((TimedOutError, NotRunningError)):
        cloud.call_dag("d", {})
