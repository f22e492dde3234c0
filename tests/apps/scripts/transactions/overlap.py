"""Checks that tasks overlap in threads, each with a connection that is closed afterwards."""

import django

django.setup()
from bank.tasks import meet, meet_async, meet_in_function
from django.db import connection
from helpers import ended, until

results = [task.using(queue_name="threads").enqueue() for task in (meet, meet, meet_async, meet_async)]
sessions = {meet_in_function().result(), *(ended(result).return_value for result in results)}
assert len(sessions) == 5


def open_sessions():
    with connection.cursor() as cursor:
        cursor.execute("SELECT pid FROM pg_stat_activity")
        return {pid for (pid,) in cursor.fetchall()}


until(lambda: sessions.isdisjoint(open_sessions()))
