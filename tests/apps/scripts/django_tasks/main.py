"""Checks the tasks of `shop.tasks` against Django's description of a task backend."""

import datetime
import pathlib

import django
import pytest

django.setup()
from django.utils import timezone
from django_tasks import default_task_backend as backend
from django_tasks import exceptions, task
from shop.tasks import (
    break_it_in_a_loop,
    break_the_connection,
    echo,
    fail,
    fail_for_an_hour,
    hang,
    in_turn,
    later,
    tell,
    third_attempt,
)

import ray_sched

client, log = ray_sched.connect(), pathlib.Path("log")


def ended(result):
    client.future(result.id).exception()
    result.refresh()
    return result


first = echo.enqueue((1, 2), big="x" * 200_000)
assert (first.status, first.attempts, first.started_at) == ("READY", 0, None)
found = ended(echo.get_result(first.id))
assert (found.args, found.kwargs) == ([[1, 2]], {"big": "x" * 200_000})
assert found.return_value == [found.args, found.kwargs] and found.attempts == 1
assert first.enqueued_at == found.enqueued_at <= found.started_at <= found.finished_at
assert ended(later.enqueue(3)).return_value == -3
assert client.function("shop.tasks.later")(4).result() == -4

[error] = ended(fail.enqueue()).errors
assert error.exception_class is ValueError and 'raise ValueError("no")' in error.traceback

in_backoff = fail_for_an_hour.enqueue()
while not in_backoff.errors:
    in_backoff.refresh()
[error] = in_backoff.errors
assert (in_backoff.status, error.exception_class) == ("READY", ray_sched.Retry)
assert "raise ray_sched.Retry" in error.traceback
client.cancel(in_backoff.id)

retried = ended(third_attempt.using(priority=7).enqueue("a"))
assert (retried.return_value, retried.attempts) == ([retried.id, ["a"], 7], 3)
assert log.read_text().split() == ["RUNNING"] * 3 + ["SUCCESSFUL"]
log.unlink()

assert [ended(break_the_connection.enqueue()).status for _ in range(2)] == ["SUCCESSFUL"] * 2
assert [break_it_in_a_loop().exception() for _ in range(2)] == [None] * 2

assert isinstance(hang.enqueue().exception(), ray_sched.TimeLimitError)
while not (told := client.jobs(function=tell)):
    pass
client.future(told[0].id).result()
assert "time limit" in log.read_text()
log.unlink()

turns = [in_turn.using(priority=number).enqueue(number) for number in (0, -5, 0, 5)]
pathlib.Path("open").touch()
assert [ended(each).status for each in turns] == ["SUCCESSFUL"] * 4
assert log.read_text().split() == ["0", "5", "0", "-5"]

tomorrow = timezone.now() + datetime.timedelta(days=1)
waiting = backend.get_result(echo.using(run_after=tomorrow).enqueue(1).id)
assert (waiting.status, waiting.task.run_after) == ("READY", tomorrow)
client.cancel(waiting.id)
waiting.refresh()
assert (waiting.status, waiting.args) == ("FAILED", [1])

for id in "", "no such id", 17, client.function("shop.tasks.echo").enqueue().id:
    with pytest.raises(exceptions.TaskResultDoesNotExist):
        backend.get_result(id)
with pytest.raises(exceptions.TaskResultMismatch):
    fail.get_result(first.id)
with pytest.raises(TypeError):
    echo.enqueue(object())
with pytest.raises(TypeError, match="missing a required argument: 'x'"):
    third_attempt.enqueue()


@task
def new(): ...


with pytest.raises(ray_sched.FunctionNotFoundError, match=r"__main__\.new is not deployed: ray-sched deploy"):
    new.enqueue()

of_queues = {"queues": {"default": {"rate": "1"}}}, {"queues": {"x": {}}}
for options in {"retry": 1}, {"retries": -1}, {"on_commit": "no"}, *of_queues:
    with pytest.raises(django.core.exceptions.ImproperlyConfigured, match="TASKS"):
        ray_sched.django.Backend("other", {"OPTIONS": options})
