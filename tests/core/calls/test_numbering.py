"""Numbered messages arrive once and in order."""

from __future__ import annotations

from collections.abc import Iterable

from hypothesis import given
from hypothesis import strategies as st

from ray_sched.core.calls.numbering import Incoming, Outgoing
from ray_sched.wire import calls_pb2 as pb


@given(st.lists(st.booleans(), max_size=60))
def test_whatever_is_lost_each_message_arrives_once_and_in_order(losses: list[bool]) -> None:
    sender, receiver, is_lost = Outgoing[int](), Incoming(), iter(losses)
    arrived: list[int] = []

    def send(numbers: Iterable[int]) -> None:
        arrived.extend(n for n in numbers if not next(is_lost, False) and receiver.take(n, sender.oldest))

    for number in range(1, 70):
        sender.add(number)
        send([number])
        if not next(is_lost, False):
            sender.confirm(receiver.received)
            if sender.begin_repeat(pb.Receipt(received=receiver.received, seen=receiver.seen)):
                send(sender.unconfirmed)
    assert arrived == [*range(1, 70)]
    assert not sender.unconfirmed


def test_one_gap_causes_one_repetition() -> None:
    sender = Outgoing[int]()
    for number in (1, 2, 3):
        sender.add(number)
    assert [sender.begin_repeat(pb.Receipt(received=0, seen=seen)) for seen in (0, 2, 3)] == [
        False,
        True,
        False,
    ]


def test_a_new_receiver_begins_with_the_oldest_message_that_the_sender_has() -> None:
    receiver = Incoming()
    assert [receiver.take(number, 7) for number in (8, 7, 7, 8)] == [False, True, False, True]


def test_a_receipt_for_messages_that_were_never_sent_confirms_only_the_others() -> None:
    sender = Outgoing[str](10)
    sender.add("message")
    assert (sender.confirm(3), sender.confirm(99), sender.oldest) == ([], ["message"], 12)
