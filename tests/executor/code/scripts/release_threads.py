"""Loads a release with `OMP_NUM_THREADS=2` into a process whose BLAS has one thread."""

import contextlib
from pathlib import Path
from unittest import mock

import numpy  # noqa: F401
from threadpoolctl import threadpool_info

from ray_sched.executor.code.release import LoadedRelease
from ray_sched.executor.process.call_settings import CallCores, CallSettings
from ray_sched.wire.apps_pb2 import ReleaseSettings


def counts():
    return {each["num_threads"] for each in threadpool_info()}


settings = CallSettings(owns_process=True)
settings.switch_version(lambda: None)
assert counts() == {1}
release = LoadedRelease("app@1", "", Path.cwd(), lambda phase: None)
release._settings = ReleaseSettings(env={"OMP_NUM_THREADS": "2"})
release.may_load.set()
with (
    mock.patch.multiple(release, _enter=lambda *_: release._set_variables(), _import=lambda _: {}),
    mock.patch("ray_sched.executor.code.release._of_other_apps"),
):
    assert release.load(mock.Mock(get_bytes=lambda key: None), settings, contextlib.nullcontext())
assert counts() == {2}
settings.use_cores(CallCores(1))
settings.use_cores(None)
assert counts() == {2}
