"""Results that a client reads from the store. No scheduler sees the errors among them."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from ray_sched.client.calls.answer_reader import may_retry
from ray_sched.client.calls.pending_call import PendingCall, Resend
from ray_sched.client.options import Options
from ray_sched.runtime.remote_errors import pickled
from ray_sched.serialization.values import error_in, failure
from ray_sched.wire import cloudburst_pb2 as cb

Cause = cb.RemoteError.Cause
RAISED = failure("no key", pickled=pickled(KeyError("key")))
ONCE = Options(retries=1)


@pytest.mark.parametrize(
    ("result", "options", "failures", "expected"),
    [
        (RAISED, Options(), 0, False),
        (RAISED, ONCE, 0, True),
        (RAISED, ONCE, 1, False),
        (RAISED, Options(retries=1, retry_on=(LookupError,)), 0, True),
        (RAISED, Options(retries=1, retry_on=(ValueError,)), 0, False),
        (failure("slow", cause=Cause.TIME_LIMIT), Options(retries=1, retry_on=(TimeoutError,)), 0, True),
        (failure("died", cause=Cause.EXECUTOR_DIED), Options(retries=1, retry_on=(KeyError,)), 0, True),
        (failure("memory ran out", cause=Cause.OUT_OF_MEMORY), ONCE, 0, False),
        (failure("cancelled", cause=Cause.CANCELLED), ONCE, 0, False),
        (failure("", cb.FUNC_NOT_FOUND), ONCE, 0, False),
    ],
    ids=lambda value: "error" if isinstance(value, bytes) else None,
)
def test_when_a_client_repeats_a_call(result: bytes, options: Options, failures: int, expected: bool) -> None:
    future: Any = SimpleNamespace(what="function 'f'")
    call, value = PendingCall(future, b"", b"", 1.0, None), cb.Value.FromString(result)
    call.options = options
    call.resends = (Resend.FAILED,) * failures
    assert may_retry(call, value, error_in(value)) == expected
