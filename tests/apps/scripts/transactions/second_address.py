"""Checks which connection settings count as the same database."""

import django

django.setup()
from bank.tasks import exists
from django.db import connections
from helpers import ended, mails

from ray_sched.releases.django_databases import describe, is_same

connections.settings["default"]["PORT"] = "5432"
connections.settings["template"] = connections.settings["other"] | {"NAME": "template1", "PASSWORD": "secret"}
in_schema = {"OPTIONS": {"options": "-c search_path=pg_catalog"}}
connections.settings["schema"] = connections.settings["other"] | in_schema
direct, by_port, another, schema = describe(["other", "default", "template", "schema"], 60)
assert not schema.error and not is_same(direct, schema)
assert direct.address != by_port.address and is_same(direct, by_port) and not is_same(direct, another)
assert "secret" not in str(another)
assert ended(exists.enqueue(-1)).return_value is False and not mails("a different database")
