"""Items go to the Ingress as they come, as far as the caller has given credit."""

from __future__ import annotations

import itertools

import pytest

from ray_sched.executor.run import generators, invocation
from ray_sched.serialization.values import loads
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from tests.executor.bench import Bench, failure


def count(library):  # type: ignore[no-untyped-def]
    yield from itertools.count()


async def count_async(library):  # type: ignore[no-untyped-def]
    for number in itertools.count():
        yield number


@pytest.mark.parametrize("function", [count, count_async])
def test_a_generator_goes_on_with_credit_until_nobody_reads(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, function: object
) -> None:
    monkeypatch.setattr(generators, "MAX_UNREAD_ITEMS", 3)
    bench.register("count", function)
    bench.start()
    ingress = bench.ingress
    run = ingress.run("count", stream=True)
    ingress.until(lambda: len(ingress.progress[run]) >= 3)
    ingress.credit(run, 2)
    ingress.until(lambda: len(ingress.progress[run]) >= 5)
    ingress.cancel(run, pb.Cancellation.STREAM)
    outcome = ingress.outcome(run)
    assert (outcome.kind, cb.Value.FromString(outcome.value).items) == (pb.Outcome.CANCELLED, 5)
    assert [(each.number, loads(each.item)) for each in ingress.progress[run]] == [(n, n) for n in range(5)]


def test_an_item_that_is_too_large_is_an_error(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    """The Ingress would refuse its report, and wait for it for ever."""
    monkeypatch.setattr(invocation, "MAX_RESULT_BYTES", 1000)
    bench.register("grow", lambda library: ("x" * size for size in (1, 1000)))
    bench.start()
    run = bench.ingress.run("grow", stream=True)
    assert "the limit is 1000" in failure(bench.ingress.result(run))[0]
    assert len(bench.ingress.progress[run]) == 1
