from __future__ import annotations

from ray_sched.executor.run.argument_reader import Dependencies
from ray_sched.wire import shared_pb2 as shared


def versions(**clocks: dict[str, int]) -> list[shared.KeyVersion]:
    return [shared.KeyVersion(key=key, vector_clock=clock) for key, clock in clocks.items()]


def test_versions_from_earlier_functions_and_reads_are_merged() -> None:
    dependencies = Dependencies(versions(k={"x": 1}) + versions(k={"x": 2, "y": 1}, m={"z": 1}))
    dependencies.read("k", {"y": 3})
    dependencies.read("not causal", {})
    clock, others = dependencies.of_write("out", "me")
    assert clock == {"me": 1}
    assert others == {"k": {"x": 2, "y": 3}, "m": {"z": 1}}


def test_a_write_is_later_than_the_version_that_was_read() -> None:
    dependencies = Dependencies()
    dependencies.read("out", {"me": 2, "you": 5})
    dependencies.read("k", {"x": 1})
    assert dependencies.of_write("out", "me") == ({"me": 3, "you": 5}, {"k": {"x": 1}})


def test_dependencies_are_passed_on() -> None:
    dependencies = Dependencies(versions(k={"x": 1}))
    dependencies.read("m", {"y": 2})
    assert dependencies.versions() == versions(k={"x": 1}, m={"y": 2})
