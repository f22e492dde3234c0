"""Checks that attempts are isolated from each other, and that the last failure is mailed."""

import os

import django
import pytest

django.setup()
from bank.models import Payment
from bank.tasks import divide, elsewhere, hang, missing, session, session_of_function, travel
from django.db import connection
from helpers import ended, mails, until

import ray_sched
from ray_sched.django import sender

sender.WAIT_S = 60
client = ray_sched.connect()

for call in (lambda: ended(session.enqueue()).return_value), lambda: session_of_function().result():
    backend, is_atomic = call()
    assert is_atomic
    connection.cursor().execute("SELECT pg_terminate_backend(%s)", [backend])  # as a restart does
    assert call()[0] != backend

assert [ended(travel.enqueue()).return_value for _ in range(2)] == [["en-us", "America/Chicago"]] * 2

assert ended(elsewhere.using(backend="default").enqueue()).return_value != os.getpid()

failed = missing.enqueue(-7)
with pytest.raises(Payment.DoesNotExist):
    client.future(failed.id).result()
[mail] = mails(failed.id)
assert "ERROR" in mail and "Payment matching query does not exist" in mail and "in missing" in mail

job = divide.enqueue(0)
assert isinstance(job.exception(), ZeroDivisionError)
[mail] = mails(job.id)
assert "return 1 / number" in mail
call = divide(0)
assert call.exception() and not mails(call.id)
job = hang.enqueue()
assert isinstance(job.exception(), ray_sched.TimeLimitError)
until(lambda: any("time limit" in mail and "time.sleep(1000)" in mail for mail in mails(job.id)))

client.schedule("often", missing.using(priority=4), "* * * * * *", args=(-8,))
until(lambda: client.schedules()[0].last_job)
scheduled = ended(missing.get_result(client.schedules()[0].last_job))
client.unschedule("often")
assert (scheduled.args, scheduled.task.priority, scheduled.attempts) == ([-8], 4, 2)
with pytest.raises(ray_sched.BadMessageError, match="has the backend 'immediate'"):
    client.schedule("often", elsewhere, "@daily")
