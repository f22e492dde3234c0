"""Senseless messages about calls that exist, which random bytes at a port would hardly ever name.

They go to the Ingress's handler, without sockets. None may raise an error outside of its own handling, or
make the journal differ from the table. At the end an executor that works gets all calls done.
"""

from __future__ import annotations

import os
import random
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Final

import pytest
from google.protobuf.message import Message

from ray_sched.core.calls.call import Call
from ray_sched.core.calls.states import Queued, Sent
from ray_sched.core.calls.table import CallTable
from ray_sched.errors import RaySchedError
from ray_sched.serialization.values import dumps
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import internal_pb2 as internal
from ray_sched.wire.versions import PROTOCOL
from tests.dags import dag
from tests.fuzz.inputs import NOWHERE
from tests.world.world import World

MIN_SEEDS: Final = 70
SECONDS: Final = float(os.environ.get("FUZZ_SECONDS", "0"))
FIRST_SEED: Final = int(os.environ.get("FUZZ_SEED", "1"))
STEPS: Final = 80
ADDRESS: Final = f"tcp://{NOWHERE}:9000"
IDS: Final = ("a", "b", "c", "0123456789ab-1", "0123456789ab", "a/0/0/-1", "key", "")
NUMBERS: Final = (0, 1, 2, 2**31, 2**63, 2**64 - 1)
IN_FILE: Final = cb.Arguments(values=[cb.Value(shared="file")])
BODIES: Final = (
    b"", b"", b"", b"\xff", dumps(1), IN_FILE.SerializeToString(),
    cb.DagCall(function_args={"f": IN_FILE}).SerializeToString(),
)  # fmt: skip
DAGS: Final = (dag("chain", "f->g"), dag("tree", "f->g", "f->h"), dag("race", "f->h", "g->h"))
DAGS[2].functions[1].type = cb.MULTIEXEC


class Fuzzed(World):
    """The world has no executors: the fuzzing writes their statuses."""

    def __init__(self, folder: Path, seed: int) -> None:
        super().__init__(100.0)
        self.random, self._folder = random.Random(seed), folder
        self._reports = 0
        self._start()

    def _start(self) -> None:
        self.open(self._folder)
        self.build(self.random, self)
        self.learn(DAGS, [], self.now)

    # --- senseless content ---

    def _some(self, choices: Sequence[Any], most: int = 3) -> list[Any]:
        return self.random.choices(choices, k=self.random.randint(0, most))

    def _fields(self, share: float = 0.5, /, **choices: Sequence[Any]) -> dict[str, Any]:
        return {
            name: self.random.choice(each) for name, each in choices.items() if self.random.random() < share
        }

    def _ids(self) -> list[str]:
        return [*IDS, *self.owner.table.calls]

    def _header(self) -> bytes:
        name = self.random.choice(["f", "f", "g", "chain", "tree", "race"])
        options = self._fields(
            0.3, retries=(1, 3), priority=(-1, 2**31 - 1), key=("key", "a"), detached=(True,)
        )
        following = [
            cb.Continuation(name=each, call=cb.DagCall(output_key="a")) for each in ("chain", "tree", "f")
        ]
        fields = {"name": name, "is_dag": len(name) > 1, "options": options}
        fields |= self.random.choice(
            [{}, {"reply_to": ADDRESS}, *[{"caller": "me", "reply_to": ADDRESS}] * 2]
        )
        fields |= self._fields(
            0.2, has_files=(True,), continuation=following, result_key=IDS, repetition=(1, 2)
        )
        fields |= self._fields(
            0.03, is_dag=(True, False), name=("", "none"), depth=(1, 2**32 - 1), consistency=(1, 77),
            caller=IDS, response_address=(ADDRESS, "no address"), has_replaced_files=(True,),
            step=(pb.Step(),), arguments_hash=BODIES, fingerprint=IDS, locations=([NOWHERE],),
            options=({"kind": "gpu"}, {"kind": "x"}),
        )  # fmt: skip
        return pb.CallHeader(**fields).SerializeToString()

    def _request(self, handle: Callable[..., object], message: Message) -> None:
        with suppress(RaySchedError):
            handle(message.SerializeToString(), (None, [b"client", b""], True), self.now)

    def _status(self, tid: int, reports: Sequence[pb.Report] = (), **fields: Any) -> None:
        for report in reports:
            self._reports += 1
            report.number = report.number or self._reports
        session = self.owner.sessions.by_address.get((NOWHERE, tid))
        usual = {"running": True, "session": 7, "pid": 1, "last_run": session.sent if session else 0}
        usual["oldest_report"] = reports[0].number if reports else 0
        status = internal.ThreadStatus(
            ip=NOWHERE, tid=tid, reports=reports, protocol=PROTOCOL, **usual | fields
        )
        with suppress(RaySchedError):
            self.handler.executors.on_status(status.SerializeToString(), self.now)

    # --- what may happen ---

    def submit(self) -> None:
        ids = self.random.sample(self._ids(), self.random.choice([1, 1, 1, 2, 3]))
        arguments = self.random.choices(BODIES, k=len(ids) + (self.random.random() < 0.03))
        batch = pb.Batch(
            header=self._header(), ids=ids, arguments=arguments, replaces=self.random.random() < 0.2
        )
        self._request(
            self.handler.requests.on_submit, pb.Submit(batches=[batch] * self.random.choice([1, 1, 2]))
        )

    def cancel(self) -> None:
        message = pb.Cancellation(ids=self._some(self._ids()), scope=self.random.choice([0, 1, 2, 77]))
        self._request(self.handler.requests.on_cancellation, message)

    def credit(self) -> None:
        self._request(
            self.handler.requests.on_credit, pb.Credit(**self._fields(0.9, id=self._ids(), read=NUMBERS))
        )

    def confirm(self) -> None:
        streams = [0, *(each.id for each in self.owner.results.callers._streams.values())]
        receipt = self._fields(0.8, received=NUMBERS, seen=NUMBERS)
        fields = self._fields(
            0.9, caller=("me", "other"), reply_to=(ADDRESS,), stream=streams, receipt=(receipt,)
        )
        self._request(self.handler.requests.on_confirmation, pb.Confirmation(**fields))

    def look_up(self) -> None:
        fields = self._fields(0.8, caller=("me", "other"), reply_to=(ADDRESS,), resumes=(True, False))
        self._request(self.handler.requests.on_lookup, pb.Lookup(names=self._some(self._ids()), **fields))

    def continue_dag(self) -> None:
        fields = self._fields(0.9, id=self._ids(), name=("chain", "tree", "f"), result=BODIES)
        with suppress(RaySchedError):
            self.handler.requests.on_continuation(cb.Continuation(**fields).SerializeToString(), self.now)

    def report(self) -> None:
        tid = self.random.randrange(2)
        session = self.owner.sessions.by_address.get((NOWHERE, tid))
        runs = [*[*(session.calls if session else ())] * 6, *NUMBERS]
        choices = {"run": runs, "kind": (*range(8), 77), "value": BODIES}
        report = pb.Report(
            runs=self._some(runs, 2), values=self._some(BODIES), missed=self._some(runs),
            outcomes=[
                self._fields(0.9, **choices) | self._fields(0.2, stored=BODIES, lattice_type=(1, 77))
                for _ in range(self.random.randrange(3))
            ],
            progress=[{"run": run, "progress": self._fields(item=BODIES)} for run in self._some(runs, 1)],
            **self._fields(0.02, number=NUMBERS),
        )  # fmt: skip
        small = NUMBERS[:4]
        fields = self._fields(
            0.03, session=(0, 8), pid=small, last_run=NUMBERS, last_run_age_us=small, open=small,
            least_depth=small, is_late=(True,), oldest_report=NUMBERS, wants_receipt=(True,),
            running=(False,), process=small,
            functions=(["f", "g", "h"],), busy=(float("nan"), -1.0), type=(internal.GPU,),
        )  # fmt: skip
        fields |= self._fields(0.3, run_times=[[{"function": "f", "microseconds": each}] for each in small])
        self._status(tid, [report], **fields)

    def store(self) -> None:
        self.answer_writes(lambda: self.random.choice(["", "", "refused"]))

    def wait(self) -> None:
        self.now += self.random.choice([0.1, 0.1, 1.0, 1.0, 30.0, 4000.0])
        self.handler.tick(self.now)
        self.handler.sweep(self.now)

    def restart(self) -> None:
        self.close()
        self._start()

    # --- checks ---

    def flush_and_check(self) -> None:
        self.handler.flush(self.now)
        self.handler.save()
        calls, restored = self.owner.table.calls, CallTable(0)
        restored.restore(record for records in self.files.journal.records() for record in records)
        assert [*map(_content, restored.calls.values())] == [*map(_content, calls.values())]
        waiting, sessions = self.owner.dispatcher.waiting, self.owner.sessions.by_address.values()
        assert {*waiting} == {call for call in calls.values() if isinstance(call.state, Queued)}
        assert (waiting.count, waiting.bytes) == (
            len([*waiting]),
            sum(len(call.arguments) for call in waiting),
        )
        sent = {call for session in sessions for call in session.calls.values()}
        assert sent == {call for call in calls.values() if isinstance(call.state, Sent)}

    def end_all_calls(self) -> None:
        """Let executors work that tell the truth, for as long as anything is kept."""
        for turn in range(1, 200):
            for tid, kind in enumerate((internal.CPU, internal.CPU, internal.GPU)):
                session = self.owner.sessions.by_address.get((NOWHERE, tid))
                runs = [*session.calls] if session and session.id == 9 else []
                report = pb.Report(runs=runs, values=[dumps(1)] * len(runs))
                self._status(tid, [report], session=9, type=kind, process=99)
            self.store()
            self.now += 0.1 if turn % 5 else 40_000.0
            self.handler.tick(self.now)
            self.flush_and_check()
            if not self.owner.table.calls:
                return
        pytest.fail(f"calls stay in the table: {[*map(_content, self.owner.table.calls.values())]}")


def _content(call: Call) -> tuple[Any, ...]:
    return (
        call.id,
        call.header.raw,
        call.arguments,
        call.state,
        call.run if isinstance(call.state, Sent) else None,
        call.result,
        call.failures,
        call.marks,
    )


ACTIONS: Final = {
    Fuzzed.submit: 8, Fuzzed.report: 12, Fuzzed.cancel: 2, Fuzzed.credit: 1, Fuzzed.confirm: 2,
    Fuzzed.look_up: 2, Fuzzed.continue_dag: 1, Fuzzed.store: 3, Fuzzed.wait: 2, Fuzzed.restart: 0.5,
}  # fmt: skip


def seeds() -> Iterator[int]:
    """Yield `MIN_SEEDS` seeds, and more until this process has computed for `SECONDS`."""
    seed, until = FIRST_SEED, time.process_time() + SECONDS
    while seed < FIRST_SEED + MIN_SEEDS or time.process_time() < until:
        yield seed
        seed += 1


@pytest.mark.slow
@pytest.mark.timeout(300 + MIN_SEEDS + 20 * SECONDS)
def test_no_message_about_calls_costs_more_than_itself(caplog: pytest.LogCaptureFixture) -> None:
    for seed in seeds():
        with tempfile.TemporaryDirectory() as folder, closing(Fuzzed(Path(folder), seed)) as fuzzed:
            try:
                for action in fuzzed.random.choices([*ACTIONS], [*ACTIONS.values()], k=STEPS):
                    action(fuzzed)
                    fuzzed.flush_and_check()
                fuzzed.end_all_calls()
                errors = [record for record in caplog.records if record.levelname == "ERROR"]
                assert not [record for record in errors if record.name != "ray_sched.jobs"]  # a job may fail
            except BaseException:
                print(f"FUZZ_SEED={seed}")
                raise


def test_a_key_stays_with_a_call_that_is_continued(tmp_path: Path) -> None:
    """The fuzzing has found this, but rarely does."""
    then = cb.Continuation(name="tree", call=cb.DagCall(output_key="end"))
    header = pb.CallHeader(name="chain", is_dag=True, options={"key": "key"}, continuation=then)

    def submit(id: str) -> pb.Submit:
        return pb.Submit(batches=[pb.Batch(header=header.SerializeToString(), ids=[id], arguments=[b""])])

    with closing(Fuzzed(tmp_path, 1)) as fuzzed:
        fuzzed._status(0)
        fuzzed._request(fuzzed.handler.requests.on_submit, submit("1"))
        (first,) = fuzzed.owner.table.calls.values()
        fuzzed._status(0, [pb.Report(runs=[first.run], values=[dumps(1)])])
        assert first.header.name == "tree"
        fuzzed.flush_and_check()
        fuzzed.restart()
        fuzzed._request(fuzzed.handler.requests.on_submit, submit("2"))
        assert [id for id, each in fuzzed.owner.table.calls.items() if not each.header.is_step] == [first.id]
        fuzzed.end_all_calls()
