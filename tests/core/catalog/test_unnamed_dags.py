from __future__ import annotations

from ray_sched.core.catalog.registry import EXPIRES_S
from ray_sched.core.catalog.unnamed_dags import UNKNOWN_PROGRAM_S, UnnamedDags


def test_pins_are_needed_until_the_last_program_has_ended() -> None:
    dags = UnnamedDags()
    for name in "d~1", "public":
        for program in "first", "second":
            dags.on_registered(name, program, 0.0)
    dags.on_ended({"first"})
    assert dags.programs() == {"second"} and not dags.is_abandoned("d~1", 0.0)
    dags.on_ended({"second"})
    assert dags.is_abandoned("d~1", 0.0) and not dags.is_abandoned("public", 0.0)


def test_the_pins_of_an_unknown_program_last_for_a_time() -> None:
    dags = UnnamedDags()
    dags.on_registered("d~1", "", 0.0)
    assert not dags.is_abandoned("d~1", UNKNOWN_PROGRAM_S - 1)
    assert dags.is_abandoned("d~1", UNKNOWN_PROGRAM_S)


def test_a_dag_expires_unless_it_is_kept() -> None:
    dags = UnnamedDags()
    for name in "d~1", "d~2", "public":
        dags.on_registered(name, "program", 0.0)
    dags.keep(["d~2", "unknown~1"], 1.0)
    assert dags.expired(EXPIRES_S) == ["d~1"]
