"""Django tasks that return, fail, retry, hang and break their database connection."""

import time
from pathlib import Path

from asgiref.sync import sync_to_async
from django.db import connection
from django.dispatch import receiver
from django_tasks import signals, task

import ray_sched
from ray_sched.django import fresh_connections


def note(line):
    with open("log", "a") as file:
        print(line, file=file)


@receiver([signals.task_started, signals.task_finished])
def on_signal(task_result, **rest):
    if task_result.task.name == "third_attempt":
        note(task_result.status)


@task
def echo(*args, **kwargs):
    return args, kwargs


@task
async def later(x):
    return -x


@task
def fail():
    raise ValueError("no")


@task(queue_name="mail")
def fail_for_an_hour():
    raise ray_sched.Retry(after_s=3600)


@task(takes_context=True, queue_name="mail")
def third_attempt(context, x):
    if context.attempt < 3:
        raise ConnectionError
    return context.task_result.id, context.task_result.args, context.task_result.task.priority


@task
def break_the_connection():
    connection.cursor().execute("SELECT 1")
    connection.connection.close()


@ray_sched.function(around=fresh_connections)
async def break_it_in_a_loop():
    await sync_to_async(break_the_connection.func)()


@ray_sched.function
def tell(job):
    note(job.error)


@ray_sched.function(time_limit_s=0.5, on_failure=tell)
def hang():
    time.sleep(1000)


@task(queue_name="single")
def in_turn(name):
    while not Path("open").exists():
        time.sleep(0.01)
    note(name)
