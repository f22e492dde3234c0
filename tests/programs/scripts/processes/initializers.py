"""A pool's tasks share the state of the script, with the start method in METHOD."""

import functools
import multiprocessing
import os
import pickle
import sqlite3
from concurrent.futures import ProcessPoolExecutor

import joblib
import settings

import ray_sched

METHOD = os.environ["METHOD"]
DATA = bytes(2_000_000)
factor, counter, connection, calls = 1, None, None, []
settings.scale = 7


class Model:
    weight = 0

    def __init__(self, x):
        self.value = x * self.weight * factor


class Worker(multiprocessing.get_context(METHOD).Process):
    def run(self):
        os._exit(len(DATA) // 1_000_000)


def begin(given):
    global factor, connection
    factor, Model.weight, settings.offset = given, 2, 100
    connection = sqlite3.connect(":memory:")


def work(x):
    calls.append(x)
    return Model(x), len(calls), connection.execute("select 1").fetchone()[0], settings.scaled(x)


def pool(*arguments, **options):
    return multiprocessing.get_context(METHOD).Pool(1, *arguments, **options)


def initialized():
    begin(5)  # so this process has a variable that cannot be pickled
    found = []
    for most in None, 1:
        with pool(begin, (10,), maxtasksperchild=most) as started:
            results = started.map_async(work, [1, 2], 1).get(60)
        found += [(type(model) is Model, model.value, *rest) for model, *rest in results]
    return found


def take(given):
    global counter
    counter = given


def count(_):
    with counter.get_lock():
        counter.value += len(DATA)


def counted():
    context = multiprocessing.get_context(METHOD)
    total = context.Value("q", 0)
    with ProcessPoolExecutor(2, context, take, (total,)) as started:
        list(started.map(count, range(10)))
    return total.value


@functools.cache
def load():
    return os.urandom(8)


def loaded(_):
    return load()


def loads():
    with pool() as started:
        return len({*started.map_async(loaded, range(5), 1).get(60), started.apply_async(load).get(60)})


def is_own_item(item):
    return isinstance(item, settings.Item)


def class_of_a_module():
    with pool() as started:
        return started.apply_async(is_own_item, (settings.Item(),)).get(60)


def subclass():
    worker = Worker()
    worker.start()
    worker.join()
    return worker.exitcode


def by_name():
    context = multiprocessing.get_context(METHOD)
    models = joblib.Parallel(2, backend=context, timeout=60)(map(joblib.delayed(Model), range(3)))
    return [type(model) is Model for model in models]


def changed_closure():
    def scaled(x):
        return x * scale

    found = []
    for each in 1, 2:
        with pool() as started:
            scale = each
            found.append(started.apply_async(scaled, (10,)).get(60))
    return found


class UnloadableError(Exception):
    def __init__(self, first, second):
        super().__init__(first)


def beside_an_unloadable_value():
    calls.append(UnloadableError(1, 2))
    with pool() as started:
        return started.apply_async(is_own_item, (1,)).get(60)


def set_factor(given):
    global factor
    factor = given


def times_factor(x):
    return x * factor


class PickledOnce:
    def __reduce__(self):
        assert not vars(self), "once is enough"
        self.is_pickled = True
        return PickledOnce, ()


def initialized_beside_odd_values():
    """Return whether each task has either the right result or an error."""
    found = []
    for value in UnloadableError(1, 2), PickledOnce():
        calls[:] = [value]
        with pool(set_factor, (10,)) as started:
            try:
                found.append(started.apply_async(times_factor, (2,)).get(60) == 20)
            except pickle.UnpicklingError as error:
                found.append(METHOD != "fork" and "move the functions into a module" in str(error))
    return found


def younger_than_its_pool():
    with pool() as started:
        started.apply_async(abs, (1,)).get(60)
        step = 3

        def added(x):
            return x + step + Model(x).value

        return started.apply_async(added, (1,)).get(60)


def closure_with_a_connection():
    opened = sqlite3.connect(":memory:")
    with pool() as started:
        try:
            return started.apply_async(lambda: bool(opened)).get(60)
        except TypeError as error:
            return "Connection" in str(error)


@ray_sched.function
def remote(x):
    return -x


def beside_a_client():
    with pool() as started:
        return (
            started.apply_async(is_own_item, (1,)).get(60),
            client.submit(abs, -1).result(),
            remote(1).result(),
        )


if __name__ == "__main__":
    client = ray_sched.connect()
    for function in (
        counted, loads, class_of_a_module, subclass, by_name, changed_closure, beside_an_unloadable_value,
        initialized_beside_odd_values, younger_than_its_pool, closure_with_a_connection, beside_a_client,
        initialized,
    ):  # fmt: skip
        print(function.__name__, client.submit(function).result())
