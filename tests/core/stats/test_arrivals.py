"""The counts that the management node expects."""

from __future__ import annotations

from ray_sched.core.stats.arrivals import MAX_NAMES, ArrivalBatch, Arrivals, PeriodStatistics


def taken(arrivals: Arrivals) -> ArrivalBatch:
    batch = arrivals.take()
    assert batch is not None
    return batch


def test_the_call_count_of_a_dag_is_one_more_than_its_gaps() -> None:
    arrivals, period = Arrivals(), PeriodStatistics()
    for now in (1.0, 1.5, 3.5):
        arrivals.on_dag("d", ("f",), now)
    period.add(taken(arrivals))
    report = period.report()
    (dag,), (function,) = report.dags, report.functions
    assert (dag.name, list(dag.interarrival), dag.call_count) == ("d", [0.5, 2.0], 3)
    assert (function.name, function.call_count) == ("f", 3)
    assert not period.report().dags, "each report starts from zero"


def test_a_gap_can_begin_in_the_last_batch_but_not_before_the_dag_was_deleted() -> None:
    arrivals = Arrivals()
    arrivals.on_dag("d", (), 1.0)
    arrivals.take()
    assert arrivals.take() is None
    arrivals.on_dag("d", (), 4.0)
    assert taken(arrivals).dags == {"d": [3.0]}
    arrivals.forget_dag("d")
    arrivals.on_dag("d", (), 100.0)
    assert taken(arrivals).dags == {"d": []}


def test_batches_are_joined() -> None:
    period = PeriodStatistics()
    period.add(ArrivalBatch({"f": 2}, {"d": [0.1]}))
    period.add(ArrivalBatch({"f": 3, "g": 1}, {"d": [0.2]}))
    report = period.report()
    assert {f.name: f.call_count for f in report.functions} == {"f": 5, "g": 1}
    assert list(report.dags[0].interarrival) == [0.1, 0.2]


def test_the_number_of_names_is_bounded() -> None:
    arrivals = Arrivals()
    for number in range(2 * MAX_NAMES):
        arrivals.on_function(f"f{number}")
    assert len(taken(arrivals).functions) == MAX_NAMES


def test_calls_that_are_counted_together_have_their_gaps() -> None:
    arrivals = Arrivals()
    arrivals.on_dag("d", ("f",), 1.0, 2.0)
    arrivals.on_dag("d", ("f",), 4.0, 7.0)
    batch = arrivals.take()
    assert batch and (batch.functions, batch.dags) == ({"f": 4}, {"d": [1.0, 2.0, 3.0]})
