"""A pytest fixture that starts a cluster for the tests of your program.

pytest test_prices.py
"""

from collections.abc import Iterator

import pytest

import ray_sched


@pytest.fixture(scope="session")
def client() -> Iterator[ray_sched.Client]:
    with ray_sched.start(executors=1) as client:
        yield client


def test_the_price_includes_the_tax(client: ray_sched.Client) -> None:
    @client.function
    def with_tax(price: float) -> float:
        return price * 1.25

    assert with_tax(100.0).result(timeout=30) == 125.0
