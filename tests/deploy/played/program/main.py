"""Uses a group whose executors have another version of Python. `HOST` is the first argument."""

from __future__ import annotations

import sys
from typing import Any

from prices import Price, TooExpensive, generated, inner, python

import ray_sched
from ray_sched.errors import OtherPythonError


def refused(action: Any, *args: Any) -> bool:
    try:
        action(*args)
    except OtherPythonError as error:
        versions = ["{}.{}".format(*version) for version in (sys.version_info, theirs)]
        return "this program has Python {} and the executors have {}".format(*versions) in str(error)
    return False


with ray_sched.connect(sys.argv[1]) as client:
    theirs = client.submit(python).result(60)
    assert theirs != python()
    assert refused(client.submit, lambda: 1)
    assert client.submit(inner).result(60)() == 1
    assert refused(client.submit(generated).result(60))

    price = Price(3)
    assert client.submit(price.doubled).result(60) == Price(6)
    assert list(client.map(Price.doubled, [price] * 100)) == [Price(6)] * 100
    client.put("price", price)
    assert client.get("price") == price
    assert client.submit(Price.doubled, ray_sched.CloudburstReference("price")).result(60) == Price(6)
    try:
        client.submit(Price(101).doubled).result(60)
    except TooExpensive as error:
        assert str(error) == "more than 100"

    @client.dag
    def fourfold(price: Any) -> Any:
        doubled = client.function(Price.doubled)
        return doubled(doubled(price))

    assert fourfold(price).result(60) == Price(12)
    assert client.function("of-the-other-version")(3).result(60) == 4
sys.stdout.write("done\n")
