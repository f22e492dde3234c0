"""Who tries the names of Ray or Celery is told ours."""

from __future__ import annotations

from unittest import mock

import pytest
from click.testing import CliRunner

import ray_sched
from ray_sched.cli.main import main
from ray_sched.errors import ExecutionError, StoreFullError

task = ray_sched.function(lambda: 1)


@pytest.mark.parametrize(
    ("owner", "name", "ours"),
    [
        (ray_sched, "init", "ray_sched.start()"),
        (ray_sched, "remote", "@ray_sched.function"),
        (task, "remote", "f(3).result()"),
        (task, "delay", "f.enqueue(3)"),
        (task.options(retries=1), "apply_async", "enqueue"),
    ],
)
def test_an_attribute(owner, name: str, ours: str) -> None:
    with pytest.raises(AttributeError) as raised:
        getattr(owner, name)
    assert ours in str(raised.value)


def test_a_command() -> None:
    ended = CliRunner().invoke(main, ["start", "--head"])
    assert ended.exit_code == 2 and "Use `ray-sched up`" in ended.output


class OutOfStockError(ExecutionError):
    pass


@pytest.mark.parametrize(
    ("error", "printed"),
    [
        (StoreFullError("full"), "full"),
        (OutOfStockError("none left"), "the function raised OutOfStockError: none left"),
    ],
)
def test_only_the_error_of_a_function_is_blamed_on_it(monkeypatch, error: Exception, printed: str) -> None:
    monkeypatch.setattr(ray_sched, "connect", mock.Mock(side_effect=error))
    ended = CliRunner().invoke(main, ["call", "f", "--host", "127.0.0.1"])
    assert (ended.exit_code, ended.output) == (1, f"ray-sched: {printed}\n")
