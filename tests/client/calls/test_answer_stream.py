"""A client takes answers once and in order, confirms them, and notices if the scheduler is gone."""

from __future__ import annotations

from typing import Any

import pytest

from ray_sched.client.calls import answer_stream
from ray_sched.client.calls.answer_stream import CONFIRM_BYTES, AnswerStream
from ray_sched.errors import NotRunningError, TimedOutError
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import ports
from ray_sched.wire.message_types import CONFIRMATION
from tests.client.conftest import FakeIngress, FakeScheduler
from tests.waiting import WAIT_S


class Played:
    """A stream, and the connection that it uses. Timers run when the test says so."""

    reply_to = host = "nowhere"

    def __init__(self) -> None:
        self.in_flight: list[str] = []
        self.new_streams = 0
        self.confirmed: list[tuple[int, int, int]] = []
        self.timers: list[Any] = []
        self.stream = AnswerStream(self, "me", self.in_flight, self._on_new_stream, pytest.fail)

    def _on_new_stream(self) -> None:
        self.new_streams += 1

    def send_request(self, port: int, parts: list[bytes], what: str, timeout_s: float, on_reply: Any) -> None:
        if parts[-1] == CONFIRMATION:
            sent, self.on_reply = pb.Confirmation.FromString(parts[0]), on_reply
            self.confirmed.append((sent.stream, sent.receipt.received, sent.receipt.seen))

    def call_later(self, delay_s: float, function: Any) -> None:
        self.timers.append(function)

    def reply(self, stream: int) -> None:
        self.on_reply([pb.Confirmation(stream=stream).SerializeToString(), b""])

    def takes(self, number: int, stream: int = 7, caller: str = "me", size: int = 0) -> bool:
        answers = pb.Answers(caller=caller, stream=stream, number=number, ids=["id"], values=[bytes(size)])
        is_taken = self.stream.take(answers, answers.ByteSize())
        if is_taken:
            self.stream.on_taken()
        return is_taken


@pytest.fixture
def played() -> Played:
    return Played()


def test_a_gap_is_reported_once_and_nothing_overtakes_it(played: Played) -> None:
    assert [*map(played.takes, (1, 3, 4))] == [True, False, False]
    assert played.confirmed == [(7, 1, 3)]
    assert [*map(played.takes, (1, 2, 3, 4, 4))] == [False, True, True, True, False]


def test_a_client_notices_that_the_scheduler_counts_it_as_dead(played: Played) -> None:
    """It then gets no answers, so it has to find out by itself which of its files are free."""
    noticed = []
    stream = AnswerStream(played, "me", [], list, pytest.fail, on_no_stream=lambda: noticed.append(True))
    for id, count in (7, 0), (7, 0), (0, 1):
        stream.confirm()
        played.reply(id)
        assert len(noticed) == count


def test_answers_for_an_earlier_client_at_this_address_are_ignored(played: Played) -> None:
    assert not played.takes(1, caller="other")
    assert (played.new_streams, played.confirmed) == (0, [])


def test_answers_are_confirmed_together_and_large_ones_at_once(played: Played) -> None:
    assert played.takes(1) and played.takes(2)
    assert played.confirmed == []
    played.timers.pop()()
    assert (played.confirmed, played.timers) == ([(7, 2, 2)], [])
    assert played.takes(3, size=CONFIRM_BYTES)
    assert played.confirmed[1:] == [(7, 3, 3)]


def test_the_reply_to_a_confirmation_shows_a_restart_while_calls_are_open(played: Played) -> None:
    played.in_flight.append("id")
    played.takes(1)
    played.timers.pop()()
    played.on_reply(TimedOutError("the Ingress is restarting"))
    for _ in range(2):
        played.timers.pop()()
        played.reply(8)
    assert played.new_streams == 2
    assert played.confirmed == [(7, 1, 1), (7, 1, 1), (8, 0, 0)]
    assert played.takes(2, stream=7) and played.takes(1, stream=8)


def test_a_late_first_message_of_an_earlier_stream_does_not_end_the_confirmations(played: Played) -> None:
    assert played.takes(1, stream=8) and played.takes(1, stream=7)
    for _ in range(2):
        played.stream.confirm()
        played.reply(8)
    assert played.confirmed[-1] == (8, 1, 1)


@pytest.mark.slow
def test_calls_end_if_the_scheduler_is_gone(
    scheduler: FakeScheduler, ingress: FakeIngress, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, seconds in {"CONFIRM_S": 0.05, "CHECK_S": 0.1, "SILENT_S": 0.3}.items():
        monkeypatch.setattr(answer_stream, name, seconds)
    future = ingress.client.call_dag("pipeline")
    assert not future.done(timeout_s=0.5)
    scheduler.answers.clear()
    with pytest.raises(NotRunningError, match=r"has not responded for 0\.3 s"):
        future.get(WAIT_S)


def test_calls_end_if_the_group_is_replaced_by_one_with_another_protocol(scheduler, ingress, monkeypatch):
    for name, seconds in {"CONFIRM_S": 0.05, "CHECK_S": 0.1}.items():
        monkeypatch.setattr(answer_stream, name, seconds)
    future = ingress.client.call_dag("pipeline")
    scheduler.refuse(ports.CONNECT, cb.EXECUTION_ERROR, b"upgrade the client")
    with pytest.raises(NotRunningError, match="upgrade the client"):
        future.get(WAIT_S)
