"""Tests that do not name the fixture, in a project that has turned it on for all."""

import threading
import time
import unittest

import pytest

import ray_sched

has_started = threading.Event()
ended = []


@ray_sched.function
def work(name):
    has_started.set()
    time.sleep(0.2)
    ended.append(name)


@pytest.fixture(scope="module")
def wide():
    work.enqueue("wide").result()


@pytest.fixture
def database():
    yield
    assert "late" in ended, "the job has outlasted a fixture"
    work.enqueue("cleanup").result(30)


def test_a_running_job_ends_before_the_fixtures(wide, database):
    assert "wide" in ended
    has_started.clear()
    work.enqueue("late")
    has_started.wait()


class Case(unittest.TestCase):
    def test_its_group_is_new(self):
        with ray_sched.connect() as client:
            assert client.jobs() == []
