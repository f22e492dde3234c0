from __future__ import annotations

from collections.abc import Callable

import pytest

from ray_sched.executor.executor_server import ExecutorServer
from ray_sched.executor.pool.forks import ForkServer
from ray_sched.executor.pool.processes import Launcher
from tests.executor.bench import Bench


@pytest.fixture
def start(bench: Bench) -> Callable[[float], ExecutorServer]:
    """Starts an executor with processes. It gets the period of the checks for new registrations."""

    def start(period_s: float) -> ExecutorServer:
        config = bench.config.replace(**{"constants.reload_period_s": period_s})
        return bench.start(config=config, launcher=Launcher(ForkServer(bench.ip)))

    return start
