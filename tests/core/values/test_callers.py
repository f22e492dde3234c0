"""Answers are kept until their client has confirmed them."""

from __future__ import annotations

import pytest

from ray_sched.core.calls.call import Call, Holder
from ray_sched.core.calls.effects import Effects
from ray_sched.core.values.callers import CROWDED_S, IDLE_S, KEPT_S, MESSAGE_BYTES, QUIET_S, Callers
from ray_sched.wire import calls_pb2 as pb
from tests.world.messages import ADDRESS, CLIENT, header

STREAM = 7


class Client:
    def __init__(self, max_bytes: int = 2**30) -> None:
        self.effects = Effects()
        self.released: list[str] = []
        self.callers = Callers(self.effects, self, max_bytes, STREAM)

    def release(self, calls: list[Call], holder: Holder, now: float) -> None:
        """As `Holds.release`."""
        self.released += [call.id for call in calls if call.holders == {holder: 1}]

    def answer(self, *ids: str, size: int = 1) -> list[tuple[int, list[str]]]:
        for id in ids:
            self.callers.answer((CLIENT, ADDRESS), [id], [bytes(size)], 0.0, [Call(id, header(), b"", 0.0)])
        self.callers.flush(0.0)
        return self.got()

    def confirm(self, received: int, seen: int = 0, now: float = 0.0, stream: int = STREAM) -> int:
        receipt = pb.Receipt(received=received, seen=seen or received)
        return self.callers.confirm(
            pb.Confirmation(caller=CLIENT, reply_to=ADDRESS, stream=stream, receipt=receipt), now
        )

    def got(self) -> list[tuple[int, list[str]]]:
        """Return the number and the ids of each new message."""
        messages = [pb.Answers.FromString(parts[1]) for _, parts in self.effects.to_callers]
        self.effects.to_callers.clear()
        return [(message.number, message.ids[:]) for message in messages]


@pytest.fixture
def client() -> Client:
    return Client()


def test_answers_share_a_message_up_to_its_size_and_are_released_when_it_is_confirmed(client: Client) -> None:
    assert client.answer("a", "b", "c", size=MESSAGE_BYTES // 2) == [(1, ["a", "b"]), (2, ["c"])]
    assert client.released == []
    client.confirm(1)
    assert (client.released, client.got()) == (["a", "b"], [])


def test_a_gap_makes_the_unconfirmed_messages_come_again(client: Client) -> None:
    for id in "abc":
        client.answer(id)
    client.confirm(1, seen=3)
    assert client.got() == [(2, ["b"]), (3, ["c"])]


def test_an_empty_message_reveals_the_loss_of_the_last_one(client: Client) -> None:
    client.answer("a")
    client.confirm(0, now=QUIET_S / 2)
    assert client.got() == []
    client.confirm(0, now=QUIET_S)
    assert client.got() == [(2, [])]


def test_a_receipt_for_another_stream_confirms_nothing(client: Client) -> None:
    client.answer("a")
    assert (client.confirm(1, stream=STREAM - 1), client.released) == (STREAM, [])


def test_a_departed_client_holds_no_calls_and_gets_no_answers(client: Client) -> None:
    client.answer("a")
    client.callers.depart(CLIENT, 0.0)
    assert (client.released, client.effects.closed) == (["a"], [ADDRESS])
    assert (client.answer("b"), client.confirm(0)) == ([], 0)


@pytest.mark.parametrize(
    ("confirmed", "max_bytes", "kept_s"), [(1, 2**30, IDLE_S), (0, 2**30, KEPT_S), (0, 100, CROWDED_S)]
)
def test_the_stream_of_a_silent_client_ends(confirmed: int, max_bytes: int, kept_s: float) -> None:
    client = Client(max_bytes)
    client.answer("a")
    client.confirm(confirmed)
    client.callers.expire(kept_s - 1)
    assert client.effects.closed == []
    client.callers.expire(kept_s)
    assert (client.released, client.effects.closed) == (["a"], [ADDRESS])
    assert client.confirm(0, now=kept_s) != STREAM, "the client sees that it has to look its calls up"
