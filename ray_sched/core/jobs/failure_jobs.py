"""Implements the option `on_failure`: a job's final failure enqueues a handler job, with the failed `Job`.

The handler job is written straight to SQLite, in the transaction that records the failure. So it exists if
and only if the failure is on the disk, whichever process is killed. It has no `on_failure` itself.
"""

from __future__ import annotations

from typing import Final

from ray_sched.core.jobs.rows import WAITING, Row, listed_job
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb

_NOT_INHERITED: Final = "on_failure", "key", "delay_s", "at_unix_s"
_MAKE_JOB: Final = b"\x80\x04cray_sched.client.jobs\nunpickle_job\n"
"""The start of a pickle. It is written by hand, because the class `Job` belongs to the client."""
_BYTES, _CALL_AND_STOP = b"B", b"\x85R."
"""Opcodes of pickles: BINBYTES; TUPLE1, REDUCE and STOP."""


def failure_job(failed: Row, handler: pb.FailureHandler) -> Row:
    """Return the SQLite row of the handler job. If a job fails again after a retry, the id differs."""
    header = pb.CallHeader(name=handler.function, options=handler.options)
    header.needs.extend(pb.CallHeader.FromString(failed.header).needs)  # in old rows, they have the handler
    for name in _NOT_INHERITED:
        header.options.ClearField(name)
    header.options.detached = True
    return Row(
        id=f"{failed.id}-failed-{failed.ended_at * 1e6:.0f}",
        is_job=True,
        function=handler.function,
        program=failed.program,
        schedule="",
        key="",
        key_scope="",
        state=WAITING,
        attempts=0,
        accepted_at=failed.ended_at,
        due_at=failed.ended_at,
        started_at=0.0,
        ended_at=0.0,
        expires_at=0.0,
        is_shelved=True,
        error="",
        answer=b"",
        inputs=b"",
        header=header.SerializeToString(),
        arguments=cb.Arguments(values=[cb.Value(body=_pickled(failed))]).SerializeToString(),
    )


def _pickled(row: Row) -> bytes:
    message = listed_job(row).SerializeToString()
    argument = _BYTES + len(message).to_bytes(4, "little") + message
    return _MAKE_JOB + argument + _CALL_AND_STOP
