"""Puts into a group's store all that its release can hold. The store key `ids` gets the ids of the calls."""

import contextlib
import dataclasses
import enum
import functools
import os
import sys
import typing
from pathlib import Path

import helpers
import numpy as np
import pydantic

import ray_sched
from ray_sched import library

MINOR = int(ray_sched.__version__.split(".")[1])
YEARS_S = 20 * 365 * 86_400
LARGE = b"ab" * (1 << 20)
TABLE = np.ones(1 << 18)
OFFSET = 100
weights = {}
ids = {}
client = ray_sched.connect(os.environ["RAY_SCHED_HOST"], timeout_s=200)


class Colour(enum.Enum):
    RED = 1


@dataclasses.dataclass
class Point:
    x: int
    colour: Colour = Colour.RED

    def shifted(self):
        return self.x + OFFSET


class Level(int, enum.Enum):
    def __new__(cls, value, number):
        member = int.__new__(cls, number)
        member._value_ = value
        return member

    LOW = 1, 10


class Pair(typing.NamedTuple):
    level: Level
    count: int


Cents = typing.NewType("Cents", int)
T = typing.TypeVar("T")


class Box(pydantic.BaseModel, typing.Generic[T]):
    content: T


class OutOfStockError(Exception):
    pass


@functools.cache
def cached():
    return OFFSET + 1


def with_classes(point):
    return isinstance(point, Point), point.colour is Colour.RED, point.shifted(), cached()


def scaled_by(factor):
    return lambda x: factor * x


def closures_with_one_variable():
    total = 0

    def add(x):
        nonlocal total
        total += x

    return add, lambda: total


def load_weights():
    weights["good"] = 2


def needs_repair(point):
    print("checking")
    if not library().get("repaired"):
        raise OutOfStockError("tea")
    return point.shifted()


def always_fails():
    raise KeyError("tea")


def wraps_error():
    try:
        always_fails()
    except KeyError as error:
        raise ValueError("no order", error) from error


def rejects():
    library().counter("hits").add("many")


def record_failure(job):
    library().put("handled", job.id)


def store_values():
    client.put("plain", {"text": "hello", "numbers": [1, 2.5, None], "bytes": b"\0"})
    client.put("large", LARGE)
    client.put("array", np.arange(6).reshape(2, 3))
    client.put("large-array", TABLE)
    client.put("point", Point(1))
    client.put("price", helpers.Price(250))
    client.put("reference", [ray_sched.CloudburstReference("plain", True)])
    client.put("deleted", 1)
    client.delete("deleted")
    client.counter("hits").add(70_000)
    client.set("tags").add("old")
    client.set("tags").add((1, 2))
    cart = client.dict("cart")
    for entry in "apples", 7, 2.0, True, 0.5, (3.0, "x"), np.float64(9), np.str_("figs"), "gone", 4.0:
        cart[entry] = str(entry)
    del cart["gone"], cart[4.0]
    client.put("error", client.submit(always_fails).exception())


def store_functions():
    square = client.function(lambda x: x * x, name="square")
    careful = square.options(retries=2, retry_on=(KeyError,), time_limit_s=60, priority=1)
    private = client.function(lambda x: x + 1)
    total = client.function(lambda *terms: sum(terms))
    hits, tags = client.counter("hits"), client.set("tags")

    def branches(x):
        return total(square(x), private(x), total([x][0], 100))

    dag = client.dag(branches).options(retries=1)
    client.dag(branches, name="branches")
    functions = {
        "classes": lambda: with_classes(Point(1)),
        "closure": functools.partial(scaled_by(7), 6),
        "method": Point(2).shifted,
        "module": lambda: helpers.taxed(helpers.Price(5)),
        "variables": lambda: (LARGE.count(b"a"), TABLE.sum()),
        "client": lambda: client.submit(pow, 2, 10).result(),
        "options": lambda: careful(3).result(),
        "private": lambda: private(3).result(),
        "nested-dag": lambda: dag(3).result(),
        "state": lambda: (hits.value, "old" in tags.value),
        "library": lambda: (library().get("plain")["text"], ray_sched.library().get("plain")["text"]),
    }
    if MINOR >= 2:
        functions["generator"] = lambda: (yield 1)
    if MINOR == 2:  # Closures in a loop share a function, which only jobs use in later releases.
        assert [client.submit(scaled_by(factor), 2).result() for factor in range(3)] == [0, 2, 4]
        [template] = [each for each in client._closures._known.values() if each not in (True, False)]
        client.put("template", template.name)
    if MINOR >= 3:
        declared = ray_sched.function(lambda x: x + OFFSET, around=contextlib.nullcontext).options(retries=1)
        functions["declared"] = lambda: declared(1).result()
    if MINOR >= 8:
        add, get = closures_with_one_variable()
        helpers.PRICES = helpers.CATALOG["prices"] = [helpers.Price(7)]
        functions["reducers"] = lambda: Pair(Level.LOW, 2).level * 2
        functions["generic model"] = lambda: Box[Cents](content="21").content * 2
        functions["nonlocal"] = lambda: add(4) or get()
        functions["common object"] = helpers.has_one_list
    for name, function in functions.items():
        client.function(function, name=name)
    client.put("objects", (careful, dag, hits))

    client.register(lambda cloudburst, x: x + 1, "increase")
    client.register(lambda cloudburst, x: b"ab" * x, "repeat")
    client.register_dag("chain", ["increase", "repeat"], [("increase", "repeat")])
    client.register_dag("deleted-dag", ["increase"], [])
    client.delete_dag("deleted-dag")
    client.call_dag("chain", {"increase": [1]}, output_key="small-output").result()
    client.call_dag("chain", {"increase": [(1 << 20) - 1]}, output_key="large-output").result()
    square.options(key="order-17")(4).result()
    client.function(always_fails).options(key="order-18")().exception()


def store_app():
    for edition in "1", "2":
        Path("shop/edition.txt").write_text(f"edition {edition}")
        env = {"EDITION": edition, "OUTBOX_APP": os.environ["OUTBOX_APP"]}
        if MINOR == 3:
            client.deploy(
                "shop.tasks", env={**env, "DJANGO_SETTINGS_MODULE": "settings"}, setup="django:setup"
            )
        else:
            client.deploy(django="settings", app="shop", env=env)


def store_jobs():
    def job(function, *args, **options):
        remote = function if isinstance(function, ray_sched.RemoteFunction) else client.function(function)
        return remote.options(**options).enqueue(*args)

    def ended(name, future):
        future.exception()
        ids[name] = future.id
        return future

    def waiting(name, function, *args, **options):
        future = job(function, *args, limit="gate", **options)
        ids[f"waiting {name}"] = future.id
        return future

    square, edition = client.function("square"), client.function("shop.tasks.edition")
    predict = client.function(lambda word: weights[word], name="predict", setup=load_weights)
    client.function(lambda texts: [*map(len, texts)], name="lengths", batch_size=8)
    assert predict("good").result() == 2

    ended("done", job(square, 5, key="invoice", key_ttl_s=YEARS_S))
    ended("done with a class", job(lambda: Point(3)))
    large = ended("done large", job(lambda: b"ab" * (1 << 20)))
    repeat = client.function(lambda count: b"ab" * count).options(detached=True)
    at_key = ended("done at a key", repeat.call(1 << 20, response_key="job-output"))
    ended("failed", job(needs_repair, Point(4), retries=1))
    ended("failed with a cause", job(wraps_error))
    ended("failed with our error", job(rejects))
    ids["backoff"] = job(needs_repair, Point(7), retries=1, retry_delay_s=(3000, 3000)).id
    ids["cancelled"] = job(square, 1, delay_s=YEARS_S).id
    client.cancel(ids["cancelled"])
    ids["delayed"] = job(with_classes, Point(5), delay_s=YEARS_S).id

    client.limit("payments", concurrency=5, rate="100/min")
    client.limit("gate", rate="1/day")
    job(square, 0, limit="gate").result()  # the others wait for a day
    first = waiting("named", square, 6, lock="lock", key="waiting", priority=1, retry_on=KeyError, retries=1)
    waiting("for a waiting job", square, first, lock="lock")
    waiting("for a large result", lambda value: value.count(b"a"), large)
    waiting("for a result at a key", lambda value: value.count(b"a"), at_key)
    waiting("classes", with_classes, Point(1))
    waiting("function as argument", lambda function, x: function(x).shifted(), lambda x: Point(x), 2)  # noqa: PLW0108
    for factor in range(3):  # closures in a loop share their code
        waiting(f"closure {factor}", scaled_by(factor), 2)
    waiting("module", helpers.taxed, helpers.Price(5))
    waiting("declared", helpers.declared, 2)
    waiting("variables", lambda: (LARGE.count(b"a"), TABLE.sum()))
    waiting("large arguments", lambda text, array: (len(text), array.sum()), LARGE + b"c", TABLE * 2)
    waiting("shared", sum, client.share([1, 2, 3]))
    waiting("reference", len, ray_sched.CloudburstReference("large"))
    waiting("setup", predict, "good")
    waiting("private setup", client.function(lambda: weights["good"] + 1, setup=load_weights))
    waiting("app", edition)
    ids["waiting dag"] = client.dag(lambda x: square(square(x))).options(limit="gate").enqueue(2).id
    ids["doomed"] = job(always_fails, limit="gate", on_failure=client.function(record_failure)).id
    if MINOR >= 4:
        draining = client.dag(lambda x: square(square(x)), name="draining")
        ids["waiting deleted dag"] = draining.options(limit="gate").enqueue(3).id
        client.delete_dag("draining")
    if MINOR >= 5:
        client.pause("lengths")

    client.schedule("script", client.function(with_classes), "0 0 29 2 *", args=(Point(6),))
    client.schedule("app", edition, "30 2 29 2 *", timezone="Europe/Berlin")


helpers.RATE = 3
store_values()
store_functions()
if MINOR >= 3:
    store_app()
    store_jobs()
client.put("ids", ids)
client.put("token", sys.argv[1])
client.close()
