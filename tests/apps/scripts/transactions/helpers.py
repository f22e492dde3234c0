"""Functions that the scripts in this folder share. Import it after `django.setup()`."""

import contextlib
import pathlib
import quopri
import time

from bank.tasks import exists
from django.db import transaction

import ray_sched


@contextlib.contextmanager
def rolled_back(using="default"):
    with transaction.atomic(using):
        yield
        transaction.set_rollback(True, using)


def until(holds):
    deadline = time.monotonic() + 60
    while not holds():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def ended(result):
    until(lambda: result.refresh() or result.is_finished)
    return result


def mails(words):
    texts = [quopri.decodestring(file.read_bytes()).decode() for file in pathlib.Path("mails").glob("*")]
    return [mail for text in texts for mail in text.split("-" * 79) if words in mail]


def have_jobs(*results):
    with ray_sched.connect() as client:
        ids = {job.id for job in client.jobs(function=exists)}
    return [result.id in ids for result in results]
