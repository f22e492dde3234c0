"""Waits for the task whose id is the argument, and for two sweeps over one connection."""

import sys

import django

django.setup()
from bank.tasks import exists
from django.db import connection
from helpers import ended, until

assert ended(exists.get_result(sys.argv[1])).return_value is False


def sweeps():
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT pid, query_start FROM pg_stat_activity WHERE pid != pg_backend_pid() AND query LIKE %s",
            ["%ray_sched_outbox%ORDER BY%"],
        )
        return cursor.fetchall()


until(sweeps)
[(pid, at)] = sweeps()
until(lambda: [each for each in sweeps() if each[0] == pid and each[1] > at])
