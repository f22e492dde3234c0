"""The tasks and functions that the tests of transactions deploy."""

import os
import threading
import time

from asgiref.sync import sync_to_async
from bank.models import Payment
from django.db import connection
from django.utils import timezone, translation
from django_tasks import task

import ray_sched
from ray_sched.django import fresh_connections


@task
def exists(number, **rest):
    return Payment.objects.filter(number=number).exists()


@task(queue_name="twice")
def missing(number):
    Payment.objects.get(number=number)


@ray_sched.function(retries=1)
def divide(number):
    return 1 / number


@ray_sched.function(time_limit_s=0.2)
def hang():
    time.sleep(1000)


@task
def session():
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid()")
        return cursor.fetchone()[0], connection.in_atomic_block


@ray_sched.function(around=fresh_connections)
def session_of_function():
    return session.func()


barrier = threading.Barrier(5, timeout=60)


@task
def meet():
    pid, _ = session.func()
    barrier.wait()
    return pid


@task
async def meet_async():
    return await sync_to_async(meet.func)()


@ray_sched.function(threads=5)
def meet_in_function():
    return meet.func()


@task
def travel():
    found = translation.get_language(), timezone.get_current_timezone_name()
    translation.activate("de")
    timezone.activate("Asia/Tokyo")
    return found


@task
def book(number):
    with open("booked", "a") as file:
        print(number, file=file)


@task(backend="immediate")
def elsewhere():
    return os.getpid()
