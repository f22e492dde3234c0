"""Which updates a subscriber applies, and when it needs a snapshot."""

from __future__ import annotations

from ray_sched.core.catalog.updates import Publisher, Subscriber, UpdateOutcome
from ray_sched.core.executors.executor import Pin


def test_updates_are_applied_in_order_after_a_snapshot() -> None:
    publisher, subscriber = Publisher(epoch=7), Subscriber()
    publisher.set_dag("old", b"1")
    first = publisher.next_update()
    assert subscriber.take(first) is UpdateOutcome.GAP
    assert subscriber.take(publisher.snapshot()) is UpdateOutcome.APPLIED
    assert subscriber.take(first) is UpdateOutcome.OLD
    publisher.set_dag("old", None)
    publisher.set_dag("new", b"2")
    publisher.set_function("f", 5)
    second = publisher.next_update()
    assert subscriber.take(second) is UpdateOutcome.APPLIED
    assert second.dags == {"old": None, "new": b"2"}
    assert publisher.snapshot().functions == {"f": 5}
    pin = Pin("new", "f", ("10.0.0.1", 0))
    last = publisher.next_update((pin,))
    assert last.dags == {} and last.pins == (pin,)


def test_a_missing_update_is_noticed_and_an_outdated_snapshot_is_ignored() -> None:
    publisher, subscriber = Publisher(epoch=7), Subscriber()
    outdated = publisher.snapshot()
    subscriber.take(outdated)
    publisher.next_update()
    assert subscriber.take(publisher.next_update()) is UpdateOutcome.GAP
    assert subscriber.take(publisher.snapshot()) is UpdateOutcome.APPLIED
    assert subscriber.take(outdated) is UpdateOutcome.OLD


def test_a_restarted_publisher_begins_with_a_snapshot() -> None:
    subscriber = Subscriber()
    subscriber.take(Publisher(epoch=7).snapshot())
    restarted = Publisher(epoch=8)
    assert subscriber.take(restarted.next_update()) is UpdateOutcome.GAP
    assert subscriber.take(restarted.snapshot()) is UpdateOutcome.APPLIED


def test_a_later_registration_has_a_later_time_even_if_the_clock_was_set_back() -> None:
    publisher = Publisher(epoch=7)
    publisher.set_function("f", 100)
    publisher.set_function("f", 50)
    assert publisher.snapshot().functions == {"f": 101}
