"""The outcomes that an Ingress gets for results and errors."""

from __future__ import annotations

import pytest

from ray_sched.executor.run import endings, invocation
from ray_sched.serialization.values import dumps, loads
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from tests.executor.bench import Bench, both_ways, failure
from tests.executor.played_ingress import arguments_of


def test_the_executor_says_whether_an_error_allows_another_attempt(bench: Bench) -> None:
    bench.register("fail", lambda library: {}["key"])
    bench.start()
    for retry_on, kind in (
        ([], pb.Outcome.MAY_RETRY),
        (["builtins:LookupError"], pb.Outcome.MAY_RETRY),
        (["builtins:ValueError", "ray_sched.errors:ExecutionError"], pb.Outcome.MAY_RETRY),
        (["builtins:ValueError"], pb.Outcome.FAILED),
    ):
        outcome = bench.ingress.outcome(bench.ingress.run("fail", options=pb.CallOptions(retry_on=retry_on)))
        assert (outcome.kind, outcome.error, outcome.function) == (kind, "KeyError: 'key'", "fail")


def test_a_call_counts_as_not_run_only_if_none_of_its_functions_has_run(bench: Bench) -> None:
    bench.register("one", lambda library: 1)
    bench.start()
    ingress = bench.ingress
    for run, kind in (
        (lambda: ingress.run("missing"), pb.Outcome.NOT_RUN),
        (lambda: ingress.chain({"missing": [], "one": []}), pb.Outcome.NOT_RUN),
        (lambda: ingress.chain({"one": [], "missing": []}), pb.Outcome.FAILED),
        (lambda: ingress.run("missing", step=pb.Step(dag="d")), pb.Outcome.FAILED),
    ):
        outcome = ingress.outcome(run())
        assert (outcome.kind, outcome.function) == (kind, "missing")
        assert cb.Value.FromString(outcome.value).error.is_final == (kind == pb.Outcome.FAILED)


def test_a_chain_does_not_start_if_a_file_of_a_later_function_cannot_be_read(bench: Bench) -> None:
    bench.register("write", lambda library, *arguments: library.put("ran", True))
    bench.start()
    call = cb.DagCall(function_args={"later": cb.Arguments(values=[cb.Value(shared="not-here")])})
    header = pb.CallHeader(name="d", is_dag=True, has_files=True)
    (run,) = bench.ingress.send(header, [call], ["write", "later"])
    assert bench.ingress.outcome(run).kind == pb.Outcome.NOT_SHARED
    assert bench.kvs.get("ran") is None


def test_a_step_says_that_its_result_is_invalid(bench: Bench) -> None:
    bench.register("same", lambda library, value: value)
    bench.start()
    step = pb.Step(dag="d", invalid_results=[dumps(None)])
    kinds = [bench.ingress.outcome(bench.ingress.run("same", value, step=step)).kind for value in (None, 0)]
    assert kinds == [pb.Outcome.INVALID, pb.Outcome.DONE]


def test_steps_of_a_batching_function_run_together(bench: Bench) -> None:
    bench.register("sizes", lambda library, numbers: [[number, len(numbers)] for number in numbers])
    bench.start()
    header = pb.CallHeader(name="sizes", step=pb.Step(dag="d", batching=True))
    runs = bench.ingress.batch([(header, arguments_of(number)) for number in range(2)])
    runs += bench.ingress.batch([(header, arguments_of(2))])
    assert [*map(bench.ingress.result, runs)] == [[0, 2], [1, 2], [2, 1]]


def test_only_the_result_of_a_long_call_is_to_be_kept(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    bench.register("one", lambda library: 1)
    bench.start()
    for long_s, is_kept in ((600.0, False), (0.0, True)):
        monkeypatch.setattr(endings, "LONG_CALL_S", long_s)
        outcome = bench.ingress.outcome(bench.ingress.run("one", reply_to=bench.answer_address))
        assert (loads(outcome.value), outcome.HasField("stored")) == (1, is_kept)


@both_ways
def test_a_result_that_is_too_large_is_an_error(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(invocation, "MAX_RESULT_BYTES", 100_000)
    bench.register("large", lambda library: "x" * 100_000)
    bench.start()
    text, _ = failure(bench.result(bench.call("large")))
    assert text.startswith("ERROR: a result of ") and "the limit is 100000; return it in parts" in text


def test_a_function_does_not_run_without_the_result_of_its_input(bench: Bench) -> None:
    bench.register("write", lambda library, value: library.put("ran", True))
    bench.start()
    header = pb.CallHeader(name="write", has_futures=True)
    (run,) = bench.ingress.send(header, [cb.Arguments(values=[cb.Value(input="other")])])
    assert "the result of call other, which this call needs, was not sent" in bench.ingress.outcome(run).error
    assert bench.kvs.get("ran") is None
