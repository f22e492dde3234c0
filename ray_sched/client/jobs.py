"""A client's methods for jobs and schedules."""

from __future__ import annotations

from ray_sched.client.stored_values import StoredValues


class Jobs(StoredValues):
    """Base class of `Client`."""
