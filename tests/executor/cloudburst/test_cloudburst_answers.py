"""Results of the Cloudburst protocol that cannot be stored or sent at once."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import Mock

import pytest
import zmq

from ray_sched.config import Config
from ray_sched.core.calls.destination import Destination
from ray_sched.core.runs.requests import CloudburstRequest
from ray_sched.executor.base import Outbox
from ray_sched.executor.cloudburst import cloudburst_answers
from ray_sched.executor.cloudburst.cloudburst_answers import CloudburstAnswers
from ray_sched.executor.run.call_history import History
from ray_sched.journal.record_file import PendingRecords
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.server import KvsServer
from ray_sched.kvs.store import Store
from ray_sched.serialization.values import dumps, loads
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import sockets
from tests.addresses import module_address
from tests.waiting import WAIT_S, eventually

IP = module_address(__name__)


class Sender:
    """Answers calls, with a journal of its own."""

    def __init__(self, folder: Path, kvs: KvsClient) -> None:
        self.journal = PendingRecords(folder / "journal", Destination)
        self.answered = 0
        self.outbox = Outbox(zmq.Context.instance(), 8)
        base = Mock(config=Config(), kvs=kvs, outbox=self.outbox, history=History(10), place=f"{IP}:0")
        self.answers = CloudburstAnswers(base, Mock(), self.journal)

    def answer(self, key: str, result: object, address: str = "") -> Destination:
        to = Destination(key, address, key, False, "base", False)
        self.answered += 1
        self.journal.add(self.answered, to)
        request = CloudburstRequest(pb.CallHeader(name="f"), b"", self.answered, to)
        self.answers.end(request, pb.Outcome(value=dumps(result)))
        return to


@contextmanager
def new_sender(folder: Path, *, timeout_s: float = 0.1) -> Iterator[Sender]:
    with KvsClient(IP, IP, timeout_s=timeout_s, retries=0) as kvs:
        sender = Sender(folder, kvs)
        yield sender
        sender.answers.finish_writes(WAIT_S)
    sender.outbox.close(0)
    sender.journal.close()


@contextmanager
def running_store() -> Iterator[KvsClient]:
    server = KvsServer(IP, store := Store())
    server.start()
    with KvsClient(IP, IP) as reader:
        yield reader
    server.stop()
    store.close()


def test_a_write_is_repeated_until_the_store_answers(tmp_path: Path) -> None:
    with new_sender(tmp_path) as sender:
        to = sender.answer("key", "result")
        time.sleep(0.3)  # the time-out of the first write
        sender.answers.retry()
        assert list(sender.journal.all().values()) == [to]
        with running_store() as reader:
            eventually(lambda: sender.answers.retry() or not sender.journal.all(), "it is stored")
            assert loads(reader.get_bytes("key") or b"") == "result"
            assert sender.answers.lost == 0


def test_a_call_is_left_to_the_next_process_if_its_result_is_not_stored_in_time(tmp_path: Path) -> None:
    with new_sender(tmp_path) as sender:
        to = sender.answer("key", "result")
    assert list(PendingRecords(tmp_path / "journal", Destination).all().values()) == [to]


@pytest.mark.parametrize("address", ["tcp://client.example:6460", "tcp://127.0.36.9:1"])
def test_an_error_is_stored_if_a_result_cannot_be_sent(
    tmp_path: Path, address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first address is invalid. The queue for the second one is full."""
    monkeypatch.setattr(sockets, "HIGH_WATER_MARK", 1)
    with running_store() as reader, new_sender(tmp_path, timeout_s=WAIT_S) as sender:
        if "example" not in address:
            sender.outbox.send(address, b"fills the queue")
        sender.answer("id", "result", address)
        sender.answers.finish_writes(WAIT_S)
        text, _ = loads(reader.get_bytes("id") or b"")
        assert text.startswith("ERROR: the result could not be sent: ") and address in text
        assert sender.journal.all() == {}
        assert sender.answers.lost == 1


def test_if_too_many_writes_fail_the_oldest_are_left_to_the_next_process(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in (("MAX_WRITES", 2), ("MAX_RETRIES", 5), ("BACKOFF_S", 0.001)):
        monkeypatch.setattr(cloudburst_answers, name, value)
    with new_sender(tmp_path, timeout_s=0.01) as sender:
        for number in range(20):
            sender.answer(f"{number}", number)
        assert sender.answers.lost > 0
        assert len(sender.journal.all()) == 20
