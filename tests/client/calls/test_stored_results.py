from __future__ import annotations

import pytest

from ray_sched.client.calls.retries import Retry, retry_after
from ray_sched.client.options import Options
from ray_sched.runtime.remote_errors import pickled
from ray_sched.serialization.values import dumps, failure
from ray_sched.wire import cloudburst_pb2 as cb

Cause = cb.RemoteError.Cause
LIMIT = failure("slow", cause=Cause.TIME_LIMIT)
RAISED = failure("no key", pickled=pickled(KeyError("key")))
ONCE = Options(retries=1)
FIRST = Retry(0.1, is_failure=True)


@pytest.mark.parametrize(
    ("result", "options", "failures", "expected"),
    [
        (dumps("ERROR is a word"), ONCE, 1, None),
        (failure("ended", cause=Cause.NOT_STARTED), Options(), 9, Retry(0.0)),
        (failure("elsewhere", cause=Cause.NOT_SHARED), Options(), 9, Retry(0.0, without_shared_memory=True)),
        (RAISED, Options(), 1, None),
        (RAISED, ONCE, 1, FIRST),
        (RAISED, ONCE, 2, None),
        (RAISED, Options(retries=99), 3, Retry(0.4, is_failure=True)),
        (RAISED, Options(retries=99), 50, Retry(10.0, is_failure=True)),
        (RAISED, Options(retries=1, retry_on=(LookupError,)), 1, FIRST),
        (RAISED, Options(retries=1, retry_on=(ValueError,)), 1, None),
        (LIMIT, Options(retries=1, retry_on=(TimeoutError,)), 1, FIRST),
        (failure("died", cause=Cause.EXECUTOR_DIED), Options(retries=1, retry_on=(KeyError,)), 1, FIRST),
        (failure("memory ran out", cause=Cause.OUT_OF_MEMORY), ONCE, 1, None),
        (failure("cancelled", cause=Cause.CANCELLED), ONCE, 1, None),
        (failure("", cb.FUNC_NOT_FOUND), Options(), 1, Retry(0.0, after_registration=True)),
    ],
)
def test_when_a_call_is_repeated(
    result: bytes, options: Options, failures: int, expected: Retry | None
) -> None:
    assert retry_after(result, options, failures, "function 'f'") == expected
