"""Who tries the names of Ray or Celery is told ours."""

from __future__ import annotations

import pytest
from click.testing import CliRunner

import ray_sched
from ray_sched.cli.main import main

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
