"""How functions get to the scheduler and to the key-value store."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

from ray_sched.client.uploads import registration
from ray_sched.client.uploads.registration import LatestFunctions
from ray_sched.code.captured import CHECKS_BEFORE_HINT, Captured
from ray_sched.config import Config
from ray_sched.errors import KvsError
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.value_parts import PART_BYTES
from ray_sched.scheduler.catalog_store import CatalogStore
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import ports
from ray_sched.wire.answer_forms import STORED
from tests.client.conftest import FakeIngress, FakeScheduler, requests_until
from tests.waiting import WAIT_S


def test_a_large_function_goes_to_the_store_once(ingress: FakeIngress, kvs: KvsClient) -> None:
    data = bytes(2 * PART_BYTES)
    for number in range(20):
        ingress.client.submit(lambda i: data[i], number)
    calls = [(ingress.next_call().header.name, tuple(ingress.registered)) for _ in range(20)]
    ((name, registered),) = {*calls[1:]}
    assert registered == () and name not in calls[0][1]
    assert kvs.existing([f"funcs/{name}"])


def test_the_scheduler_takes_a_large_function_with_a_public_name_from_the_store(
    scheduler: FakeScheduler, ingress: FakeIngress, kvs: KvsClient
) -> None:
    data = bytes(2 * PART_BYTES)
    ingress.client.register(lambda library: data, "large")
    message = cb.Function()
    while message.name != "large":  # the program's source files may come first
        message = cb.Function.FromString(requests_until(scheduler, ports.FUNCTION_CREATE)[1])
    store = CatalogStore(Config(), kvs)
    key = message.body.removeprefix(STORED).decode()
    assert data in store.take_upload(key)
    with pytest.raises(KvsError, match="register the function again"):
        store.take_upload(key)


def test_a_callback_sends_a_large_function_to_the_scheduler_because_it_cannot_wait_for_the_store(
    ingress: FakeIngress, kvs: KvsClient
) -> None:
    data = bytes(2 * PART_BYTES)
    client = ingress.client
    read = client._kvs.get_future("callback", wait_s=WAIT_S)
    read.add_done_callback(lambda _: client.submit(lambda: data[0]))
    kvs.put_bytes("callback", b"now")
    assert ingress.next_call().header.name in ingress.registered


def test_the_client_forgets_functions_with_much_data(monkeypatch: pytest.MonkeyPatch) -> None:
    made = []

    def make(function: Callable[..., Any], captured: Captured) -> object:
        made.append(function)
        return object()

    def with_data(size: int) -> Callable[[], int]:
        data = bytes(size)
        return lambda: len(data)

    monkeypatch.setattr(registration, "MAX_LATEST_BYTES", sys.getsizeof(bytes(250)))
    latest = LatestFunctions(make)
    functions = [with_data(size) for size in (100, 100, 100, 1000)]
    for number in (0, 1, 1, 2, 0, 3, 3):
        latest.of(functions[number])
    assert [functions.index(function) for function in made] == [0, 1, 2, 0, 3]


@pytest.mark.parametrize(
    "change",
    [
        lambda data: data.update(b=2),
        lambda data: data.update(a=1.0),
        lambda data: data.update(a=data.pop("a")),
        lambda data: data["nested"][0].append(2),
        lambda data: data["nested"][1].add(2),
        lambda data: data["nested"][0].__setitem__(0, True),
        lambda data: data.update(twin=[1]),
    ],
)
@pytest.mark.parametrize("padding", [0, 10_000])
def test_a_function_with_plain_data_is_sent_again_only_after_a_change(
    change: Callable[[Any], None], padding: int
) -> None:
    inner = [1]
    data: dict[str, Any] = {"a": 1, "nested": (inner, {1}), "twin": inner}
    data.update(dict.fromkeys(map(str, range(padding))), itself=data)
    latest, function = LatestFunctions(lambda *_: object()), lambda: data
    first = latest.of(function)
    assert latest.of(function) is first
    change(data)
    assert latest.of(function) is not first


def test_a_function_with_other_objects_is_always_sent_again() -> None:
    data = {"a": [bytearray(1)]}
    latest, function = LatestFunctions(lambda *_: object()), lambda: data
    assert latest.of(function) is not latest.of(function)


@pytest.mark.parametrize("extra", [None, bytearray(1)])
def test_one_hint_names_a_large_variable_of_many_submits(
    extra: Any, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(registration, "_large_checks", Counter())
    prices = [extra, *range(200_000)]
    latest, function = LatestFunctions(lambda *_: object()), lambda: prices[0]
    for count in range(1, 2 * CHECKS_BEFORE_HINT):
        latest.of(function)
        assert len(caplog.messages) == (count >= CHECKS_BEFORE_HINT)
    assert "the variable 'prices'" in caplog.text and "client.share(" in caplog.text
