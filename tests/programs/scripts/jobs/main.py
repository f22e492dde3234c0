"""Calls and enqueues decorated functions of a script, a module and an installed package."""

import multiprocessing

import installed_tasks
import kinds

import ray_sched


@ray_sched.function
def factorial(n):
    return 1 if n < 2 else n * factorial(n - 1).result()


def in_child(n):
    return kinds.power.enqueue(n).result()


assert kinds.even.enqueue(3).result() is False
assert kinds.power.enqueue(2, exponent=5).result() == 32
assert [*kinds.words.stream("a b")] == kinds.words.enqueue("a b").result() == ["a", "b"]
assert kinds.lazily().result() == "late"
assert factorial.enqueue(3).result() == 6
assert installed_tasks.locked.enqueue().result() is False
with multiprocessing.get_context("fork").Pool(1) as pool:
    assert pool.map(in_child, [3]) == [9]
with ray_sched.connect() as client:
    assert [*client.map(kinds.power, [1, 2])] == [1, 4]
    fourth = client.dag(lambda x: kinds.power(kinds.power(x)))
    assert fourth.enqueue(2).result() == 16
    assert kinds.power.enqueue(kinds.power.enqueue(2)).result() == 16
    large = client.function(bytes).enqueue(3_000_000)
    assert client.function(len).enqueue(large).result() == len(large.result()) == 3_000_000
    names = {job.function for job in client.jobs(state="done")}
    assert {"kinds.even", "kinds.odd", "kinds_late.late", "__main__.factorial"} <= names, names
    assert "kinds_late.late" in client.list() and not client.list("__main__.factorial")
