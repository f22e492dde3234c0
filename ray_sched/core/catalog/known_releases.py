"""The Ingress's copy of the serving and draining releases of apps, and which of them gets a call.

A call goes to the release that serves its function. The exception is a nested call whose caller runs in a
draining release with that function: a call and the calls for which it waits see one version of their app.
A job has no such caller, so it always goes to the serving release.
"""

from __future__ import annotations

from collections.abc import Sequence

from ray_sched.core.calls.call import Target
from ray_sched.core.catalog.releases import SERVING, kind_of
from ray_sched.wire.apps_pb2 import AppRelease, DeployedFunction, DjangoProject
from ray_sched.wire.jobs_pb2 import Schedule, SetLimit


class KnownReleases:
    """The contents of `Update.releases`. The object is replaced, and never changed."""

    def __init__(self, serialized: Sequence[bytes] = ()) -> None:
        self.serialized = serialized
        self.serving: dict[str, tuple[DeployedFunction, DjangoProject]] = {}
        """Each deployed function by its name, with its release's Django project."""
        self.draining: dict[tuple[str, str], tuple[DeployedFunction, DjangoProject]] = {}
        """The same for the draining releases, by the release's kind and the function's name."""
        self.schedules: dict[str, Schedule] = {}
        """The schedules that the serving releases declare."""
        self.limits: dict[str, SetLimit] = {}
        """The limits of their Django queues."""
        for release in map(AppRelease.FromString, serialized):
            if release.state == SERVING:
                self._add_serving(release)
            else:
                for function in release.functions:
                    self.draining[kind_of(release), function.name] = function, release.django

    def _add_serving(self, release: AppRelease) -> None:
        for function in release.functions:
            self.serving[function.name] = function, release.django
            self.schedules |= {each.name: each for each in map(Schedule.FromString, function.schedules)}
        has_tasks = any(function.queue for function in release.functions)  # other apps may share the settings
        for name, queue in release.django.queue_settings.items():
            if queue.limit and has_tasks:
                self.limits[name] = SetLimit.FromString(queue.limit)

    def draining_kind(self, target: Target) -> str:
        """Return the kind of the draining release that gets the calls of a function; "" if there is none."""
        return next((kind for kind in target.releases if (kind, target.name) in self.draining), "")

    def time_zone_of(self, function: str) -> str:
        """Return the `TIME_ZONE` of a Django task's project; "" for any other function."""
        found = self.serving.get(function)
        return found[1].time_zone if found and found[0].queue else ""
