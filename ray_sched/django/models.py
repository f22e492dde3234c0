"""The table of the outbox. Import this module only if `ray_sched.django` is in `INSTALLED_APPS`."""

from django.db import models


class OutboxRow(models.Model):  # type: ignore[misc]
    """A task whose job the group may not have yet."""

    id = models.CharField(max_length=64, primary_key=True)
    job = models.TextField()
    """`TaskJob.as_json`. Some databases would reorder the keys of a `JSONField`, or refuse its values."""

    class Meta:
        db_table = "ray_sched_outbox"
        default_permissions = ()
