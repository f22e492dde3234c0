"""Tests that never commit, in a project with the guide's `test_accounts.py`."""

import pytest
from django.contrib.auth.models import User
from django.core.exceptions import ImproperlyConfigured

import ray_sched


@ray_sched.function
def create():
    User.objects.create(username="bob")


@ray_sched.function(threads=2)
def create_in_thread():
    create.function()


@ray_sched.function
async def create_in_task():
    await User.objects.acreate(username="bob")


@pytest.mark.django_db
@pytest.mark.parametrize("job", [create, create_in_thread, create_in_task, create_in_task])
def test_a_query_is_refused_and_leaves_no_row(job, ray_sched_group):
    User.objects.create(username="ada")
    job.enqueue()
    with pytest.raises(ImproperlyConfigured, match=r"django_db\(transaction=True\)"):
        ray_sched_group.run_jobs()
    assert User.objects.count() == 1


@pytest.mark.django_db
def test_a_job_without_queries_runs():
    assert ray_sched.function(abs).enqueue(-1).result() == 1


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("job", [create, create_in_thread, create_in_task])
def test_the_advice_works(job):
    job.enqueue().result()
    assert User.objects.get().username == "bob"
