"""Lets local groups work in tests that mock the time, as freezegun does.

A group keeps the clock that it has started with. If it followed a test's clock, all results would expire when
the test returns from the past. But the option `at` is a time on the test's clock, so it becomes a delay.
"""

from __future__ import annotations

import contextlib
import datetime  # mocks replace the class in this module
import functools
import time
from collections.abc import Iterator
from typing import Final

from ray_sched.core.calls.option_rules import MAX_DELAY_S
from ray_sched.core.clock import STEP_S
from ray_sched.errors import RaySchedError
from ray_sched.wire import calls_pb2 as pb

LONG_AGO: Final = 1.0
"""A Unix time that has passed on every clock. 0 would mean that a job has no start time."""
_offsets_s: Final[dict[str, float]] = {}
"""The Unix time of each local group minus the monotonic time, by the group's address."""
real_monotonic: Final = functools.partial(time.clock_gettime, time.CLOCK_MONOTONIC)
"""Like `time.monotonic`, but freezegun leaves it alone."""


@contextlib.contextmanager
def clock_of_group(address: str) -> Iterator[None]:
    """Remember the clock of a local group that starts now. Raises RaySchedError if the time is frozen."""
    is_freezegun = getattr(time.monotonic, "__module__", "") == "freezegun.api"
    if is_freezegun and abs(time.monotonic() - real_monotonic()) > STEP_S:
        raise RaySchedError(
            "a local group cannot start while freezegun stops its timers: freeze the time after the group "
            "has started, for example in the test, or in a fixture that requests ray_sched_group"
        )
    _offsets_s[address] = time.time() - real_monotonic()
    try:
        yield
    finally:
        _offsets_s.pop(address, None)


def adjust_start(options: pb.CallOptions, address: str) -> None:
    """If a group is local and this process has mocked the time, make a job's start time fit that group."""
    if (offset_s := _offsets_s.get(address)) is None:
        return
    mocked = datetime.datetime.now(datetime.UTC).timestamp()
    if abs(mocked - real_monotonic() - offset_s) <= STEP_S:
        return
    if options.at_unix_s > mocked:
        options.delay_s = min(options.at_unix_s - mocked, MAX_DELAY_S)  # the job waits for both
    else:
        options.at_unix_s = LONG_AGO
