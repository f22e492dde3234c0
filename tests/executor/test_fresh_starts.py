"""State that calls must not inherit. The Cloudburst executors restart after each unpin."""

from __future__ import annotations

from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import ports
from tests.executor.bench import Bench, both_ways
from tests.waiting import eventually


class Counter:
    def __init__(self, library: object, start: int) -> None:
        self.number = start

    def run(self, library: object) -> int:
        self.number += 1
        return self.number


@both_ways
def test_an_unpinned_function_leaves_no_state(bench: Bench) -> None:
    bench.register("counter", (Counter, (10,)))
    bench.start()
    assert bench.pin("counter").success
    assert [bench.result(bench.call("counter")) for _ in range(2)] == [11, 12]
    bench.scheduler.clear()
    bench.push(ports.CLASSIC.unpin, b"counter")
    bench.statuses(lambda status: not status.functions)
    assert bench.result(bench.call("counter")) == 11


@both_ways
def test_a_pin_takes_the_function_as_it_is_registered_now(bench: Bench) -> None:
    bench.start(config=bench.config.replace(**{"constants.reload_period_s": 600.0}))
    bench.register("f", lambda library: "old")
    assert bench.result(bench.call("f")) == "old"
    bench.register("f", lambda library: "new")
    assert bench.result(bench.call("f")) == "old", "it is looked up again before the period is over"
    assert bench.pin("f").success
    assert bench.result(bench.call("f")) == "new"


@both_ways
def test_messages_that_a_call_did_not_take_are_not_the_next_ones(bench: Bench) -> None:
    bench.register("leaves_one", lambda library: eventually(lambda: library._inbox))
    bench.register("receive", lambda library: library.recv())
    bench.register("send", lambda library, to: library.send(to, b"not taken"))
    bench.start(0)
    bench.start(1)
    left = bench.call("leaves_one", tid=1)
    bench.call("send", [bench.ip, 1], tid=0)
    assert bench.result(left) is None
    assert bench.result(bench.call("receive", tid=1)) == []


def test_the_next_call_of_a_batch_does_not_get_them_either(bench: Bench) -> None:
    def leave_one(library):  # type: ignore[no-untyped-def]
        found = len(library._inbox)
        library._inbox.append(b"not taken")
        return found

    bench.register("leave_one", leave_one)
    bench.start()
    runs = bench.ingress.send(pb.CallHeader(name="leave_one"), [cb.Arguments()] * 200)
    assert {*map(bench.ingress.result, runs)} == {0}
