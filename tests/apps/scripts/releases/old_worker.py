"""Imports two modules, deploys a changed version of them, and goes on calling their functions."""

import pathlib

import flaky
import work

import ray_sched

client = ray_sched.connect()


def attempts(function):
    pathlib.Path("attempts.txt").write_text("")
    function().exception()
    return len(pathlib.Path("attempts.txt").read_text())


dag = client.dag(lambda: work.version(), name="early")  # noqa: PLW0108 (a DAG needs a definition)
print(attempts(flaky.fail), type(dag().exception()).__name__)
pathlib.Path("flaky.py").write_text(pathlib.Path("flaky.py").read_text().replace("retries=2", "retries=1"))
client.deploy("work", "flaky", env={"VERSION": "1"})
print(dag().result(), client.function(work.version)().result())
by_name = client.function("flaky.fail")
print(*map(attempts, [flaky.fail, flaky.fail.enqueue, by_name, by_name.options(retries=0)]))
print(attempts(flaky.fail.options(retries=2)))
try:
    client.function(work.version, name="copy")
except ray_sched.BadMessageError as error:
    print(error)
client.delete_dag("early")
