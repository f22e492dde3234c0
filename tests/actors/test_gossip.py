"""Groups of one Ray cluster tell each other about their DAGs."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from ray_sched.cluster import names
from ray_sched.config import Config
from tests.actors.in_process import executor, group
from tests.addresses import module_addresses
from tests.waiting import eventually
from tests.wire.fakes import LegacyClient, Pusher, messages

FIRST, SECOND, STRANGER, NODE = module_addresses(__name__, 4)
WRITTEN = "funcs/f"
"""A store key with a value. The fake executor writes no result, and a deleted DAG would wait for one."""


@pytest.mark.slow
def test_a_group_uses_the_functions_and_dags_of_another_one(tmp_path: Path) -> None:
    first = Config(host=FIRST).replace(
        **{
            "gossip.period_s": 0.2,
            "constants.sync_period_s": 1.0,
            "scheduler.executor_timeout_s": 600.0,  # the fake executor sends no heartbeats
            "executor.runtime_dir": str(tmp_path),
        }
    )
    with (
        closing(Pusher()) as pusher,
        group(first) as actors,
        group(first.replace(host=SECOND, **{"kvs.host": FIRST})) as other_actors,
        executor(actors, NODE, FIRST, pusher, also_reports_to=[SECOND]),
        LegacyClient(FIRST) as client,
        LegacyClient(SECOND) as other,
    ):
        policy = other_actors[names.POLICY]
        eventually(lambda: policy.unknown([(NODE, 0)]) == [], "the other group knows the executor, too")
        assert client.create_function("f", b"never run").success
        assert other.create_dag("of_f", ["f"]).success
        assert other.delete_dag("of_f").success
        assert other.create_dag("of_nothing", ["nowhere"]).error == messages.FUNC_NOT_FOUND
        for _ in range(2):  # a DAG that is created again is learned again
            assert client.create_dag("dag", ["f"]).success
            eventually(
                lambda: other.call_dag("dag", output_key=WRITTEN).success, "the other group learns the DAG"
            )
            assert client.delete_dag("dag").success
            eventually(
                lambda: other.call_dag("dag", output_key=WRITTEN).error == messages.NO_SUCH_DAG,
                "it forgets the DAG",
            )


def test_only_groups_with_the_same_store_are_peers(tmp_path: Path) -> None:
    """Functions and DAGs of the others may have the same names."""
    first = Config(host=FIRST).replace(**{"gossip.period_s": 0.1, "executor.runtime_dir": str(tmp_path)})
    second = first.replace(host=SECOND, **{"kvs.host": FIRST})
    with group(first) as actors, group(second), group(first.replace(host=STRANGER)) as strangers:
        eventually(lambda: actors[names.GOSSIP].status()["peers"] == [SECOND], "they know each other")
        assert strangers[names.GOSSIP].status()["peers"] == []
