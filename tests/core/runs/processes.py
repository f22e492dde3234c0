"""The `Outcomes` of an executor's successive processes, and the values in their reports."""

from __future__ import annotations

import itertools
import marshal
from typing import Any

from ray_sched.core.runs.outcomes import Outcomes, Record
from ray_sched.core.runs.requests import RunRequest
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import internal_pb2 as internal

DIED = pb.Outcome(kind=pb.Outcome.MAY_RETRY, value=b"died")
HEADER = pb.CallHeader(name="f").SerializeToString()
MISSED = b"missed"
_numbers = itertools.count(1)


class Process:
    """A process of an executor. It takes over the journal of the one `before` it."""

    def __init__(self, before: Process | None = None, addresses: str = "a") -> None:
        self.journal: list[Record] = []
        self.outcomes = Outcomes(addresses, self.save, _numbers.__next__, 10**6 * next(_numbers), 0.0)
        self.died = self.outcomes.recover(before.journal if before else (), DIED)
        self.compact()

    @property
    def session(self) -> int:
        return self.outcomes.schedulers[0].session

    def save(self, record: Record) -> None:
        self.journal.append(marshal.loads(marshal.dumps(record)))

    def compact(self) -> None:
        self.journal = marshal.loads(marshal.dumps([*self.outcomes.snapshot()]))

    def run(self, first: int, count: int = 0, **fields: Any) -> list[RunRequest]:
        calls = {"ids": [f"id-{first + each}" for each in range(count)], "arguments": [b""] * count}
        fields = {"session": self.session, "header": HEADER, **calls, **fields}
        return self.outcomes.on_run(pb.Run(first=first, **fields), 0.0)

    def finish(self, request: RunRequest, value: bytes = b"done") -> None:
        assert self.outcomes.start(request)
        self.outcomes.succeed(request, value)

    def statuses(self, now: float = 0.0) -> list[internal.ThreadStatus]:
        return [internal.ThreadStatus.FromString(body) for _, body in self.outcomes.take(now)]

    def reports(self, now: float = 0.0) -> list[pb.Report]:
        return [report for status in self.statuses(now) for report in status.reports]


def values_in(reports: list[pb.Report], sent: range) -> dict[int, bytes]:
    """Return what an Ingress learns of these runs."""
    values: dict[int, bytes] = {}
    for report in reports:
        ranges = [*zip(report.missed[::2], report.missed[1::2], strict=True)]
        missed = {run: MISSED for run in sent if any(first <= run <= last for first, last in ranges)}
        others = {outcome.run: outcome.value for outcome in report.outcomes}
        values = missed | others | dict(zip(report.runs, report.values, strict=True)) | values
    return values
