from __future__ import annotations

from typing import Any

import pytest

from ray_sched.client.options import DEFAULTS, Options, by_name
from ray_sched.core.calls.call import header_of
from ray_sched.core.catalog.known_releases import KnownReleases
from ray_sched.core.lifecycle.options import with_release
from ray_sched.wire.apps_pb2 import AppRelease, DeployedFunction
from ray_sched.wire.calls_pb2 import CallOptions

OLD: Any = {"retries": 5, "retry_on": OSError, "priority": 2}
NEW: Any = {"retries": 1, "retry_on": KeyError, "time_limit_s": 9}


@pytest.mark.parametrize(
    ("in_source", "of_call", "in_release", "expected"),
    [
        (OLD, {}, NEW, NEW),
        ({}, {}, NEW, NEW),
        (OLD, {}, {}, {"retry_on": OSError}),
        ({"retries": 5}, {"key": "k"}, {**NEW, "executor": "gpu"}, {**NEW, "key": "k"}),
        (OLD, {"retries": 5}, NEW, {**NEW, "retries": 5}),
        (OLD, {"retries": 0, "time_limit_s": None}, NEW, {"retry_on": KeyError}),
        ({}, {"retry_on": ValueError}, NEW, {**NEW, "retry_on": ValueError}),
        ({"retries": 5}, {"retries": 2}, {}, {"retries": 2}),
    ],
)
def test_a_release_decides_the_options_that_the_caller_has_not_chosen(
    in_source: Any, of_call: Any, in_release: Any, expected: Any
) -> None:
    header = header_of(Options(**in_source).of_decorator().changed(of_call).header("f").SerializeToString())
    deployed = {"f": by_name(Options(**in_release).message().SerializeToString())}
    assert with_release(header, deployed, KnownReleases()).options == DEFAULTS.changed(expected).message()
    assert with_release(header, {}, KnownReleases()) is header


MAIL, BULK = CallOptions(retries=3, limit="mail"), CallOptions(time_limit_ms=9)


@pytest.mark.parametrize(
    ("sent", "queue", "expected"),
    [
        (Options(), "", CallOptions(retries=3, limit="mail", priority=5)),
        (Options(time_limit_s=1), "", CallOptions(retries=3, limit="mail", priority=5, time_limit_ms=1000)),
        (
            Options(retries=1, time_limit_s=1, priority=2),
            "mail",
            CallOptions(retries=3, limit="mail", priority=2),
        ),
        (Options(retries=1, detached=True), "bulk", CallOptions(time_limit_ms=9, detached=True)),
        (Options(time_limit_s=1), "unknown", CallOptions(time_limit_ms=1000)),
    ],
)
def test_a_django_task_has_the_options_of_its_queue_in_the_release(
    sent: Options, queue: str, expected: CallOptions
) -> None:
    own = CallOptions(priority=5).SerializeToString()
    task = DeployedFunction(name="f", options=own, queue="mail")
    release = AppRelease(state=AppRelease.SERVING, functions=[task])
    for name, options in (("mail", MAIL), ("bulk", BULK)):
        release.django.queue_settings[name].options = options.SerializeToString()
    fields = sent.header("f")
    fields.queue = queue
    known = KnownReleases([release.SerializeToString()])
    header = with_release(header_of(fields.SerializeToString()), {"f": own}, known)
    assert (header.options, header.fields.queue) == (expected, queue or "mail")
