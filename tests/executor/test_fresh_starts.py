"""State that calls must not inherit. The original executors restart after each unpin."""

from __future__ import annotations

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
