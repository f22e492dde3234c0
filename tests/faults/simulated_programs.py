"""Programs for the simulation of faults. Ours have the real `Calls`, with its batches, its stream of
answers and its look-ups; this file takes the place of their connection."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, Final

from ray_sched.blobs.reader import Ref, at_result_key
from ray_sched.blobs.shared_files import LARGE_BYTES
from ray_sched.client.calls.owner import Calls
from ray_sched.client.calls.pending_call import Mode, PendingCall
from ray_sched.client.calls.submitter import ClientSide
from ray_sched.client.future import LargeResult
from ray_sched.client.peers.capabilities import Peer
from ray_sched.client.peers.contact import Contact
from ray_sched.client.streams import Items
from ray_sched.client.values.arguments import ArgumentDependencies
from ray_sched.client.values.large_results import stored_or
from ray_sched.core.calls.destination import ONCE
from ray_sched.core.calls.programs import detached, program_of
from ray_sched.core.runs.requests import RunRequest
from ray_sched.core.values.inputs import NOT_STORED, UNKNOWN
from ray_sched.errors import (
    ExecutionError,
    KeyMissingError,
    KvsError,
    NotRunningError,
    QueueFullError,
    RaySchedError,
    RefusedError,
    TimedOutError,
)
from ray_sched.kvs.lattices import LWW
from ray_sched.serialization.values import error_in
from ray_sched.wire import answer_forms, message_types
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import ACCEPTED, OK, Reply
from tests.faults.simulated_machines import check_loss, fetch, read_stored
from tests.faults.simulated_world import DAGS, Process, Work, World, require

TIMEOUT_S: Final = 8.0
ITEMS: Final = 3
"""Of a stream."""
OVERWRITTEN: Final = b"overwritten"
_METHODS: Final = {
    message_types.SUBMIT: "on_submit",
    message_types.CONFIRMATION: "on_confirmation",
    message_types.LOOKUP: "on_lookup",
    message_types.CANCELLATION: "on_cancellation",
    message_types.LOCATE: "on_locate",
    message_types.RELEASE: "on_release",
    message_types.CREDIT: "on_credit",
    message_types.RETRY: "on_retry",
    message_types.SCHEDULE: "on_schedule",
    message_types.UNSCHEDULE: "on_unschedule",
    message_types.SET_PAUSE: "on_pause",
}
OnReply = Callable[[list[bytes] | RaySchedError], None]


def arguments_of(work: Work, has_files: bool) -> cb.Arguments | cb.DagCall:
    value = cb.Value(shared=work.token) if has_files else cb.Value(body=work.token.encode())
    given = cb.Arguments(values=[value])
    return (
        cb.DagCall(function_args={DAGS[work.name].functions[0].name: given}) if work.name in DAGS else given
    )


def check_answer(work: Work, answer: bytes) -> None:
    """Errors of Cloudburst executors, and those that stand in for their results, are not in the journal."""
    is_error = error_in(cb.Value.FromString(answer)) is not None
    is_right = (answer in work.endings or work.was_handed_over) if is_error else work.is_right(answer)
    require(is_right, "a caller gets what its call has ended with", work, answer)


class Reader(Items):
    """Reads a stream without blocking, and checks its items. Each has the number of its attempt."""

    def __init__(self, program: Program, future: Future) -> None:
        stand_ins: Any = program, future, None
        super().__init__()
        self._program, self._future = program, future
        self._items: list[bytes] = []
        self._wake = lambda: program.after(0.0, self._read_all)
        self.begin(stand_ins[1], stand_ins[0], lambda: None, lambda: None, stand_ins[2])

    def _read_all(self) -> None:
        future, items = self._future, self._items
        try:
            while self._is_ready() and (item := self.take()) is not None:
                items.append(item)
        except TimedOutError:  # see `close`
            return
        attempts, numbers = {item.split()[0] for item in items}, [int(item.split()[1]) for item in items]
        require(len(attempts) <= 1, "all items of a stream come from one attempt", future.work)
        has_all = future.is_done and future.exception() is None and not future.work.was_handed_over
        count = ITEMS if has_all else len(items)
        require(numbers == [*range(count)], "a stream has each item once, in order", future.work, items)

    def close(self) -> None:
        """An item is missing."""
        work = self._future.work
        require(self._program.was_taken_for_dead or work.is_lost, "a stream loses no item", work)
        work.may_be_cancelled = True
        super().close()


class Future:
    """Checks what `Calls` gives it."""

    call: PendingCall
    ref: cb.BlobRef
    file = None
    keyed: PendingCall | None = None
    source_id, host = "", "10.0.0.1"
    has_callbacks = False
    number = math.inf  # no program forks

    def __init__(self, program: Program, work: Work, id: str, is_own: bool) -> None:
        self.id, self.key, self.what = id, work.result_key or None, work.name
        self.work = work
        self.is_done = self.is_dropped = False
        self.reads = 0
        """How many are under way."""
        self.large: LargeResult | None = None
        self.is_in_store = False
        self.at_hand: bytes | None = None
        self._raw = b""
        self._error: BaseException | None = None
        self._callbacks: list[Callable[[Future], None]] = []
        self._program = program
        self._is_own = is_own

    def has_ended(self) -> bool:
        return self.is_done

    def set_result(self, result: bytes | LWW | LargeResult | Callable[[], LWW]) -> None:
        work, world = self.work, self._program.world
        if not self.call.mode.wants_result:
            assert isinstance(result, bytes)
            self._end()
            world.jobs.on_enqueued(result.decode())
            self._program.after(world.rng.choice([0.0, 1.0, 8.0]), self._program.find, work)
            return
        if self._is_own and self.id in world.ingress.rules.ended:
            world.ingress.rules.answered.add(self.id)
        if isinstance(result, LargeResult):
            read: Any = result.read
            self.large, self.ref = result, read.args[1]
            self._end()
            self._overwrite(world.contents[self.ref.name], is_due=world.rng.random() < 0.5)
            return
        self.is_in_store = callable(result)
        try:
            result = result() if callable(result) else result
        except RaySchedError as error:
            self.set_exception(error)
            return
        self.at_hand, self._raw = (result, result) if isinstance(result, bytes) else (None, result.value)
        self._error = error_in(cb.Value.FromString(self._raw))
        self._end()
        check_answer(work, self._raw)
        world.seen["a caller gets an answer" if self._is_own else "a call is found by another program"] += 1
        if isinstance(result, bytes):
            self._overwrite(result, is_due=True)

    def _overwrite(self, result: bytes, *, is_due: bool) -> None:
        """Check that the result key has the result, and perhaps put another value there."""
        work, world = self.work, self._program.world
        may_be_gone = work.was_handed_over or work.is_retried or world.was_head_lost
        is_final = not (may_be_gone or work.has_several_sinks)  # later sinks write to the key, too
        if work.result_key and self._is_own and is_final:
            require(world.store.values.get(work.result_key) == result, "a result is stored first", work)
            work.is_overwritten = is_due
            world.store.put(work.result_key, OVERWRITTEN if work.is_overwritten else result)

    def set_exception(self, error: BaseException) -> None:
        self._error = error
        self._end()
        self.work.are_files_gone = True
        if any(error is each.exception() for each in self.call.dependencies.futures.values()):
            self._program.world.seen["a call fails with its input in its program"] += 1
            has_cause = True
        elif isinstance(error, TimedOutError):  # the call or its arguments were not accepted in time
            self.work.may_be_cancelled |= self.work.has_files
            has_cause = not self.call.is_accepted or self.work.has_files
        elif "Cloudburst executors do not report" in str(error):  # only they have reported since a start
            has_cause = bool(self.work.options.limit or self.work.options.lock)
        elif isinstance(error, RefusedError) and "Cloudburst executor" in str(error):
            has_cause = self._program.world.has_cloudburst and not self.call.is_accepted
        elif "the store has lost the large arguments" in str(error):
            has_cause = self._program.world.was_head_lost or self._may_be_refused
        elif isinstance(error, KeyMissingError):
            is_free = self.work.was_handed_over or (self.work.options.key and self.work.renewals > 0)
            has_cause = (not self._is_own and bool(is_free)) or self._may_be_lost
        elif isinstance(error, NotRunningError):
            has_cause = self._program.was_taken_for_dead or self._may_be_lost
        elif isinstance(error, QueueFullError):
            has_cause = not self.call.mode.wants_result
        else:
            has_cause = isinstance(error, KvsError | RefusedError) and self._may_be_refused
        require(has_cause, "an accepted call gets its answer", self.work, error)

    @property
    def _may_be_refused(self) -> bool:
        jobs = self._program.world.jobs
        return bool(self.work.is_kept and jobs and jobs.disk.has_failed)

    @property
    def _may_be_lost(self) -> bool:
        is_expired = self.work.is_kept and self._program.world.clocks.may_have_expired_rows
        return bool(self.work.is_lost or is_expired or self._may_be_refused)

    def _end(self) -> None:
        require(not self.is_done, "a future ends once", self.id)
        self.is_done = True
        for callback in self._callbacks:
            self._program.after(0.0, callback, self)

    # --- for calls that have it as an input ---

    def add_done_callback(self, callback: Callable[[Future], None]) -> None:
        callback(self) if self.is_done else self._callbacks.append(callback)

    def cancelled(self) -> bool:
        return False

    def exception(self) -> BaseException | None:
        return self._error

    def raw(self, timeout_s: float) -> bytes:
        if self.large is not None:
            get = self._program.world.store.values.get
            if (stored := get(ONCE + self.id) or at_result_key(Ref.of_result(self.ref), get)) is not None:
                return stored
            if self.id in self._program.world.ingress.calls:  # a real future fetches it
                return self._program.world.contents[self.ref.name]
            self._program.check_unknown(self.work)
            self._error = ExecutionError(UNKNOWN)
            raise self._error
        return self._raw


class Program(Process):
    """It is also its client's `Connection` and `Presence`."""

    is_native, is_near, host = True, False, "10.0.0.1"

    def __init__(self, world: World, number: int) -> None:
        super().__init__(world)
        self.id = f"{number:015x}0"
        self.reply_to = f"tcp://10.0.1.1:{7000 + number}"
        self.futures: list[Future] = []
        self.blocks: list[Any] = []
        self.is_leaving = self.was_taken_for_dead = False
        self.may_wait = False
        """Whether it acts in another thread than the one that receives."""
        self._connection = number
        self._numbers = itertools.count(1)
        self._requests: dict[bytes, OnReply] = {}
        itself: Any = self
        store: Any = world.store
        self.calls = Calls(
            Contact(itself, store, Peer(is_durable=bool(world.jobs))), ClientSide(program=self.id)
        )
        files = self.calls.large_arguments.files
        files.in_files = world.rng.random() < 0.7
        files.access = "local"
        self.calls.channel.answers._presence = itself
        world.callers[self.reply_to] = self
        self.start()

    def set_limit(self, max_bytes: int) -> None:
        """The simulated network takes messages of any size."""

    @property
    def is_settled(self) -> bool:
        has_open = any(not each.is_done or each.reads for each in self.futures)
        has_open |= any(not block.future.has_ended() for block in self.blocks)
        return not self.is_up or not (self.is_leaving or has_open)

    # --- what the user does ---

    def call(self, work: Work, parent: RunRequest | None = None) -> Future | None:
        """`parent` is the run whose function makes the call."""
        if self.is_leaving:
            return None
        id = f"{program_of(parent.id)}-{self.id}" if parent else self.id
        future = Future(self, work, f"{detached(id) if work.is_kept else id}-{next(self._numbers)}", True)
        header = pb.CallHeader(
            name=work.name, is_dag=work.name in DAGS, options=work.options.message(), caller=self.id,
            reply_to=self.reply_to, result_key=work.result_key, stream=work.is_stream, caller_reports=True,
            has_files=work.has_files, depth=parent.header.depth + 1 if parent else 0,
        )  # fmt: skip
        header.stay_bytes, header.takes_own_result = LARGE_BYTES, bool(work.result_key)
        header.has_futures = bool(work.inputs)
        if work.inputs and work.options.key:  # without `future_places`, so nobody compares the inputs
            header.hashes[""].call = future.id
        if work.continuation:
            following = cb.DagCall(output_key=work.result_key)
            header.continuation.MergeFrom(cb.Continuation(name=work.continuation, call=following))
        arguments = arguments_of(work, work.has_files).SerializeToString()
        call = self._open(future, header.SerializeToString(), arguments)
        call.options = work.options
        call.mode = Mode(wants_result=not work.is_enqueued)
        call.dependencies = ArgumentDependencies()
        call.dependencies.has_files = work.has_files
        call.items = Reader(self, future) if work.is_stream else None
        future.keyed = call if work.options.key else None
        self.world.named[future.id] = work
        if work.inputs:
            sources: Any = map(self._input_for, work.inputs)
            call.dependencies.futures = {each.id: each for each in sources}
        self.calls.table.unfinished[call.future] = call
        self.may_wait = True
        self.calls.sender.send(call)
        self.may_wait = False
        return future

    def _future_of(self, work: Work) -> Future | None:
        return next((each for each in self.futures if each.work is work and each.call.header), None)

    def _input_for(self, work: Work) -> Future:
        """A work with a key has several calls, and the later ones may have joined the first."""
        made = [each for each in self.futures if each.work is work and each.call.header]
        return self.world.rng.choice([each for each in made if not each.is_dropped])

    def drop(self, work: Work) -> None:
        """Let go of the futures of a work. It has several if it has a key, or if it is a job."""
        for future in [each for each in self.futures if each.work is work]:
            self._drop(future)

    def _drop(self, future: Future) -> None:
        """A future is freed when it is done, and no open call and no read has it."""
        work = future.work
        is_used = any(not each.is_done and work in each.work.inputs for each in self.futures)
        if not future.is_done or is_used or future.reads:
            self.after(0.1, self._drop, future)
        elif future.large is not None:
            future.large, future.is_dropped = None, True
            self.calls.large_results.held.pop(future.id, None)
            self.calls.large_results.release(future.id)

    def read(self, work: Work) -> None:
        """Read a large result as `LargeResults` does, but without blocking."""
        if (future := self._future_of(work)) is not None and future.large is not None:
            future.reads += 1
            self._fetch(future, future.ref)

    def _fetch(self, future: Future, ref: cb.BlobRef) -> None:
        try:
            content = fetch(ref.name, ref.origins[:1], self) if self._connection == 1 else None
            content = content or read_stored(ref, self)
        except TimeoutError:
            self.after(0.5, self._fetch, future, ref)
            return
        if content is not None:
            self._on_read(future, content)
        else:
            self.after(0.25, self._locate, future, ref.key or ref.name)

    def _locate(self, future: Future, unreachable: str) -> None:
        def on_reply(reply: list[bytes] | RaySchedError) -> None:
            if not isinstance(reply, RaySchedError) and NOT_STORED.encode() in reply[1]:
                require(self.world.store.had_faults, "an error has a cause", future.work)
                future.reads -= 1
            elif isinstance(reply, RaySchedError) or reply[1] or not reply[0]:
                self.after(0.25, self._locate, future, unreachable)
            elif answer_forms.is_blob(reply[0]):
                self._fetch(future, answer_forms.blob_in(reply[0]))
            else:
                store: Any = SimpleNamespace(get_bytes=self.world.store.values.get)
                self._on_read(future, stored_or(reply[0], future.id, future.ref.result_key, store))

        parts = [pb.Locate(id=future.id, unreachable=unreachable).SerializeToString(), message_types.LOCATE]
        self.send_request(0, parts, "locate", 2.0, on_reply)

    def _on_read(self, future: Future, result: bytes) -> None:
        future.reads -= 1
        self.world.seen["a program reads a large result"] += 1
        error = cb.Value.FromString(result).error
        if error.cause != cb.RemoteError.RESULT_LOST or error.input_id:
            check_answer(future.work, result)
        elif future.ref.result_key and not future.work.is_lost:
            is_missing = future.work.is_overwritten or self.world.was_head_lost
            require(is_missing, "a large result is read at its result key", future.work)
        elif UNKNOWN.encode() in result or future.work.is_lost:  # a job may have kept it for a while
            self.check_unknown(future.work)
        else:
            check_loss(future.work, self.world)

    def check_unknown(self, work: Work) -> None:
        require(self.was_taken_for_dead or work.is_lost, "the Ingress knows the results of futures", work)

    def find(self, work: Work, depth: int = 0) -> Future | None:
        """Wait for another program's call whose result is kept. A function gives the `depth` of its calls."""
        ids = [id for id, each in self.world.ingress.rules.works.items() if each is work]
        if not ids or self.is_leaving or work.result_key:
            return None
        if (name := work.options.key or ids[0]) in self.calls.table.sent:
            return None
        if depth:
            self.calls.channel.deepen(name, depth)
        future = Future(self, work, name, False)
        call = self.calls.table.sent[name] = self._open(future, b"", b"")
        call.apply("watch")
        self.calls.futures._resume([name])
        self.calls.channel.answers.on_sent(self.world.now)
        return future

    def _open(self, future: Future, header: bytes, arguments: bytes) -> PendingCall:
        stand_in: Any = future
        future.call = PendingCall(stand_in, header, arguments, TIMEOUT_S, None)
        self.futures.append(future)
        return future.call

    def cancel(self, work: Work, scope: pb.Cancellation.Scope) -> None:
        for future in [each for each in self.futures if each.work is work][:1]:
            work.may_be_cancelled = True
            self.calls.channel.cancel([future.id], scope, TIMEOUT_S)

    def leave(self) -> None:
        """End normally: as soon as all calls are accepted, and none needs a file."""
        if not self.is_leaving:
            self.is_leaving = True
            self.calls.channel.batches.send()
            arguments, self.may_wait = self.calls.large_arguments, True
            for large in arguments.leave([*self.calls.table.sent.values()]):
                arguments.replace(large, lambda refusal: None, to_store=True)
            self.may_wait = False
        if all(call.is_accepted for call in self.calls.table.unfinished.values()):
            self.world.seen["a program ends with open calls"] += bool(self.calls.table.unfinished)
            self.die(says_goodbye=True)
        else:
            self.after(0.2, self.leave)

    def die(self, *, says_goodbye: bool = False) -> None:
        ingress = self.world.ingress
        self.kill()
        self.has_vanished = True
        self.calls.table.sent.clear()  # or a read from the store would still lead to a retry
        for future in self.futures:
            future.work.are_files_gone = True
        for key, link in self.world.links.items():
            if key == (self, self.life - 1, ingress, "presence", False):  # the last word comes last
                link.messages.clear()
        if says_goodbye and ingress.is_up:
            ingress.turn(ingress.handler.on_goodbye, self.id, self.world.now)
        else:
            self.close_connection()

    def close_connection(self) -> None:
        """The Ingress takes the program for dead, unless it reports again soon."""
        self.was_taken_for_dead = True
        for future in self.futures:
            future.work.may_be_cancelled |= not future.work.is_kept
        for work in [work for block in self.blocks for work in block.works]:
            work.may_be_cancelled = True
        if (ingress := self.world.ingress).is_up:
            ingress.handler.programs.closed(self._connection, self.world.now)

    # --- Connection and Presence ---

    def subscribe(self, on_message: Callable[[str, bytes], None], *others: object) -> None:
        self._on_message = on_message

    def call_later(self, delay_s: float, act: Callable[[], None]) -> None:
        self.after(delay_s, act)

    def is_in_callback(self) -> bool:
        return True

    def send_request(
        self, port: int, parts: list[bytes], what: str, timeout_s: float, on_reply: OnReply
    ) -> None:
        ingress, number = self.world.ingress, self._expect(what, timeout_s, on_reply)
        peer = self, [self.id.encode(), number, b""], True
        self.send(ingress, ingress.on_request, _METHODS[parts[1]], parts[0], peer)

    def report(self, timeout_s: float, on_reply: OnReply) -> None:
        ingress, number = self.world.ingress, self._expect("report", timeout_s, on_reply)

        def on_report() -> None:
            ingress.handler.on_program(self.id, self.reply_to, "", self._connection, self.world.now)
            ingress.reply((self, [b"", number, b""], True), OK)

        self.send(ingress, on_report, port="presence", is_lossy=False)

    def _expect(self, what: str, timeout_s: float, on_reply: OnReply) -> bytes:
        number = next(self._numbers).to_bytes(len(ACCEPTED), "little")
        self._requests[number] = on_reply
        self.after(timeout_s, self._time_out, number, what)
        return number

    def _time_out(self, number: bytes, what: str) -> None:
        if (on_reply := self._requests.pop(number, None)) is not None:
            on_reply(TimedOutError(what))

    def on_reply(self, number: bytes, reply: Reply) -> None:
        numbers, reply = (reply.body, OK) if number == ACCEPTED else (number, reply)
        for at in range(0, len(numbers), len(ACCEPTED)):
            if (on_reply := self._requests.pop(numbers[at : at + len(ACCEPTED)], None)) is not None:
                on_reply([reply.body, reply.reason.encode()])

    def on_message(self, parts: tuple[bytes, ...]) -> None:
        if self.is_up:
            self._on_message(parts[0].decode(), parts[1])


class CloudburstProgram(Process):
    """It reads the results of its accepted calls from the store."""

    is_native = False

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.accepted: dict[str, Work] = {}
        """By the key of the result."""
        self.start()

    @property
    def is_settled(self) -> bool:
        return all(key in self.world.store.values or work.is_lost for key, work in self.accepted.items())

    def call(self, work: Work) -> None:
        given, ingress = arguments_of(work, False), self.world.ingress
        call: cb.DagCall | cb.FunctionCall
        if isinstance(given, cb.DagCall):
            call, method = given, "on_dag_call"
            call.name, call.output_key = work.name, work.result_key
            if work.continuation:
                call.continuation.name, call.continuation.call.output_key = work.continuation, work.result_key
        else:
            call = cb.FunctionCall(name=work.name, arguments=given, response_key=work.result_key)
            method = "on_call"
        peer = self, [b"original", work.token.encode(), b""], False
        self.send(ingress, ingress.on_request, method, call.SerializeToString(), peer, is_lossy=False)

    def on_reply(self, token: bytes, reply: Reply) -> None:
        if (response := cb.GenericResponse.FromString(reply.body)).success:
            self.world.seen["a Cloudburst client's call is accepted"] += 1
            self.accepted[response.response_id] = self.world.works[token]
