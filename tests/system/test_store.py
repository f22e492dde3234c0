"""What programs notice of the size of what the key-value store holds."""

from __future__ import annotations

import os
import threading

import pytest

import ray_sched
from ray_sched.client.client import Client
from tests.system.conftest import CONFIG

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

WAIT_S = 300.0


def test_a_program_that_stores_and_reads_large_values_does_not_disturb_others(client: Client) -> None:
    content = os.urandom(100 << 20)
    stored = threading.Event()

    def store() -> None:
        with ray_sched.connect(CONFIG.host) as other:
            other.put("large", content)
            assert other.get("large") == content
        stored.set()

    program = threading.Thread(target=store)
    program.start()
    calls = 0
    while not stored.is_set() and program.is_alive():
        client.put("small", calls)
        assert client.get("small") == calls
        calls += 1
    program.join(WAIT_S)
    assert stored.is_set() and calls > 10
    client.delete("large")


def test_ten_references_to_large_values_in_one_call(client: Client) -> None:
    keys = [f"large {number}" for number in range(10)]
    for key in keys:
        client.put(key, os.urandom(8_000_000))

    def total(*values: bytes) -> int:
        return sum(map(len, values))

    references = [ray_sched.CloudburstReference(key) for key in keys]
    assert client.submit(total, *references).result(WAIT_S) == 80_000_000
    for key in keys:
        client.delete(key)


@pytest.mark.nightly
def test_a_thousand_functions_are_registered_and_the_latest_code_runs(client: Client) -> None:
    # Their names come last, because the web page shows the first 500 functions.
    for number in range(1000):
        client.register(lambda library, number=number: number, f"z_many/{number}")
    assert len(client.list("z_many/")) == 1000
    assert client.function("z_many/7")().result(WAIT_S) == 7
    client.register(lambda library: "new", "z_many/7")
    assert client.function("z_many/7")().result(WAIT_S) == "new"
