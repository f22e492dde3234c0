"""Calls with an idempotency key. Two calls with the same one must have the same arguments.

The Ingress compares a hash of the arguments on arrival. That hash leaves out arguments with futures, so
the call need not wait in the program. These are compared later: the executor of the first call stores their
hashes. If a later call gets the shared result, its client waits for its own futures, and compares.

| the call that has the key | a later call |
| --- | --- |
| has futures | is compared later. Without futures it is refused once, and then says that it will compare. |
| has none | is refused once if it has futures. The refusal has the hashes with which it will compare. |
| fails with an input | is made again if its own inputs succeed: the key is free by then. |

A call that needs the result of the later call must not run before the comparison. It should not wait in the
program either. So it gets a *stand-in* for that input: a call of `shared_result`, which compares on an
executor.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cache, partial
from typing import Any, Final, NamedTuple

from ray_sched.client.calls.futures import Futures
from ray_sched.client.calls.pending_call import (
    Check,
    KeyComparison,
    Outcome,
    PendingCall,
    Resend,
)
from ray_sched.client.calls.sender import Sender
from ray_sched.client.future import Future, LargeResult
from ray_sched.client.options import Options
from ray_sched.client.uploads.fingerprints import ArgumentHash, hash_arguments
from ray_sched.client.values import inputs
from ray_sched.client.values.arguments import (
    ArgumentDependencies,
    Given,
    arguments_in,
    parse_given,
    without_files,
)
from ray_sched.code.hashes import NO_HASH
from ray_sched.core.calls.call import header_of
from ray_sched.core.catalog.registry import GENERATED_MARK
from ray_sched.core.values import idempotency_keys
from ray_sched.errors import BadMessageError, KvsError, RefusedError, TimedOutError
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import LWW
from ray_sched.runtime import nesting
from ray_sched.serialization.values import error_in, from_value
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import parse

HASHES: Final = "ray_sched/arguments/"

Submit = Callable[..., Future[Any]]
"""Takes options, a function and its arguments, and makes a call."""


class Comparison(NamedTuple):
    """The data for comparing a call's arguments with those of the first call with its idempotency key."""

    what: str
    header: bytes
    arguments: bytes
    """The serialized arguments; empty if none of them has a future."""

    def first_hashes(self, read: Callable[[list[str]], Iterable[Any]]) -> list[pb.ArgumentHashes] | None:
        """Return the hashes of the call that has run; None if that is this call, or if they are unknown.

        `read` returns the values of store keys.
        """
        fields = header_of(self.header).fields
        own = fields.hashes.values()
        stored = [parse(pb.ArgumentHashes, each) for each in read([each.key for each in own]) if each]
        calls = {each.call for each in stored}
        if calls == {each.call for each in own}:
            return None
        if fields.first_hashes:
            return fields.first_hashes[:]
        return stored if len(calls) == 1 and len(stored) == min(len(own), stored[0].functions) else None

    def check(self, first: list[pb.ArgumentHashes], result_of: Callable[[str], Any]) -> None:
        """Raise RefusedError unless the arguments have these hashes. `result_of` gets a future's name."""
        own = self._own_hashes(result_of)
        unknown = {label for each in (*own, *first) for label, hash in _pairs(each) if hash == NO_HASH}
        if _comparable(own, unknown) != _comparable(first, unknown):
            raise RefusedError(
                f"call {self.what}: {idempotency_keys.other_arguments(header_of(self.header))}"
            )

    def _own_hashes(self, result_of: Callable[[str], Any]) -> list[pb.ArgumentHashes]:
        messages = pb.CallHeader.FromString(self.header).hashes
        for name, arguments in arguments_in(parse_given(self.header, self.arguments)).items():
            hashes = messages[name].hashes
            for place, found in enumerate(hash_arguments(arguments, result_of)):
                hashes[place] = hashes[place] or found.short
        return [*messages.values()]


def shared_result(result: Any, comparison: Comparison, results: Mapping[str, Any]) -> Any:
    """Return the shared result of an idempotency key. Raises RefusedError if the arguments differ.

    Stored jobs refer to this function by name.
    """
    first = comparison.first_hashes(lambda keys: nesting.library().get(keys, deserialize=False).values())
    if first is not None:
        comparison.check(first, results.__getitem__)
    return result


class KeyedCalls:
    """Compares the arguments of calls that share an idempotency key. Thread-safe."""

    def __init__(self, kvs: KvsClient, sender: Sender, futures: Futures, submit: Submit) -> None:
        self._kvs = kvs
        self._table = sender.channel.table
        self._sender = sender
        self._futures = futures
        self._submit = submit

    def prepare(self, call: PendingCall, given: Given) -> None:
        """Add the hashes to a call's header."""
        by_function = arguments_in(given)
        hashes = {function: hash_arguments(arguments) for function, arguments in by_function.items()}
        named = {_lasting_name(call, name): arguments for name, arguments in by_function.items()}
        call.change_header(
            arguments_hash=_hash_of_all(named),
            plain_hashes=_messages(call, by_function, hashes),
        )
        call.comparison = KeyComparison(ArgumentDependencies(), {})
        call.future.keyed = call
        if futures := call.dependencies.futures:
            places = sorted(
                (_lasting_name(call, name), _labels_of_futures(by_function[name], hashes[name]))
                for name in by_function
            )
            call.change_header(future_places=hashlib.sha256(repr(places).encode()).digest())
            call.comparison.dependencies.futures = {**futures}
            call.comparison.dependencies.files = call.dependencies.files
            self._compare_later(call, ())

    # --- after a refusal ---

    def offer_to_compare(self, call: PendingCall, holder: pb.KeyHolder) -> None:
        """Resend a refused call, and declare that this client will compare the arguments itself.

        `holder` describes the earlier call that has the same idempotency key.
        """
        self._compare_later(call, holder.hashes)
        self._sender.send_again(call)

    def compare_inputs(self, call: PendingCall, holders: Mapping[str, pb.KeyHolder]) -> None:
        """Send a call again, with stand-ins for the inputs with these names."""
        needs = call.dependencies
        for name, holder in holders.items():
            if (joined := needs.futures[name].keyed) is not None:  # else it has ended meanwhile
                needs.stand_ins[name] = self._stand_in(joined, holder, call.options)
        self._sender.send_again(call)

    def _stand_in(self, joined: PendingCall, holder: pb.KeyHolder, of_reader: Options) -> Future[Any]:
        """Return the stand-in for an input. It lasts as long as the call that reads it."""
        is_job = of_reader.detached or of_reader.key is not None
        needs, made = joined.comparison
        if is_job not in made:
            arguments = joined.arguments if needs.futures else b""
            if joined.dependencies.has_files:
                arguments = without_files(header_of(joined.header), arguments)
            what = joined.future.what
            comparison = Comparison(what, _for_comparison(joined, holder.hashes), arguments)
            result = self._futures.future_of_job(what, holder.id, joined.timeout_s)
            options = Options(
                detached=is_job, retries=2, retry_on=(KvsError, TimedOutError), executor=of_reader.executor
            )
            made[is_job] = self._submit(options, shared_result, result, comparison, needs.futures)
        return made[is_job]

    # --- comparing in the program ---

    def _compare_later(self, call: PendingCall, first: Sequence[pb.ArgumentHashes]) -> None:
        call.header = _for_comparison(call, first)
        call.check = self._in_thread(partial(self._check, call))

    def _in_thread(self, check: Check) -> Check:
        """Wrap a check to run in its own thread: the receiving thread must not wait for the store."""

        def run(waiting: PendingCall, result: Outcome) -> None:
            try:
                check(waiting, result)
            except Exception as error:
                self._table.fail(waiting, error)

        return lambda waiting, result: inputs.in_new_thread(partial(run, waiting, result), "compare")

    def _check(self, made: PendingCall, waiting: PendingCall, result: Outcome) -> None:
        """End a call with the shared result, or with an error if the first call had other inputs.

        `waiting` is the call that was `made`, or the one that watches its job.
        """
        needs = made.comparison.dependencies
        what = made.future.what
        comparison = Comparison(what, made.header, made.arguments if needs.futures else b"")
        end = partial(self._table.end, waiting, result)
        when_done = partial(inputs.when_done, needs, what, fail=partial(self._table.fail, waiting))

        def compare(first: list[pb.ArgumentHashes]) -> None:
            comparison.check(first, cache(lambda name: from_value(inputs.value_of(needs.futures[name]))))
            end()

        if (error := _error_in(result)) is not None:
            is_of_other_input = bool(error.input_id) and error.input_id not in needs.futures
            if is_of_other_input and waiting is made and Resend.NOT_RUN not in made.resends:
                when_done(partial(self._sender.repeat, made))
            else:
                end()
        elif (first := comparison.first_hashes(self._read)) is None:
            end()
        else:
            when_done(partial(compare, first))

    def _read(self, keys: list[str]) -> list[bytes]:
        return [each.value for each in self._kvs.get_many(keys).values() if isinstance(each, LWW)]


def _for_comparison(call: PendingCall, first: Sequence[pb.ArgumentHashes]) -> bytes:
    """Return a call's header with `hashes`, which its executor stores, and with `first_hashes`."""
    fields = pb.CallHeader.FromString(call.header)
    prefix = (
        HASHES + hashlib.sha256(repr(idempotency_keys.identity(header_of(call.header))).encode()).hexdigest()
    )
    for number, name in enumerate(sorted(fields.plain_hashes)):
        message = fields.hashes[name]
        message.CopyFrom(fields.plain_hashes[name])
        message.key, message.call = f"{prefix}/{number}", call.future.id
    fields.ClearField("plain_hashes")
    fields.ClearField("first_hashes")
    fields.first_hashes.extend(first)
    return fields.SerializeToString(deterministic=True)


def _pairs(message: pb.ArgumentHashes) -> Iterable[tuple[str, str]]:
    return zip(message.labels, message.hashes, strict=True)


def _comparable(messages: Iterable[pb.ArgumentHashes], unknown: set[str]) -> list[Any]:
    return sorted(
        (each.functions, each.function, sorted(pair for pair in _pairs(each) if pair[0] not in unknown))
        for each in messages
    )


def _messages(
    call: PendingCall,
    by_function: Mapping[str, cb.Arguments],
    hashes: Mapping[str, Sequence[ArgumentHash]],
) -> dict[str, pb.ArgumentHashes]:
    return {
        name: pb.ArgumentHashes(
            function=_lasting_name(call, name),
            functions=len(by_function),
            labels=_labels(arguments),
            hashes=[each.short for each in hashes[name]],
        )
        for name, arguments in by_function.items()
    }


def _lasting_name(call: PendingCall, function: str) -> str:
    """Return a name for a function of a DAG that does not depend on line numbers."""
    if not call.options.fingerprint or function not in call.dependencies.functions:
        return function
    title = function.partition(GENERATED_MARK)[0]
    alike = [each for each in call.dependencies.functions if each.partition(GENERATED_MARK)[0] == title]
    return title if function == alike[0] else f"{title} {alike.index(function)}"


def _labels(arguments: cb.Arguments) -> list[str]:
    positional = len(arguments.values) - len(arguments.keywords)
    return [*map(str, range(positional)), *arguments.keywords]


def _labels_of_futures(arguments: cb.Arguments, hashes: Sequence[ArgumentHash]) -> list[str]:
    return sorted(label for label, each in zip(_labels(arguments), hashes, strict=True) if not each.full)


def _error_in(result: Outcome) -> cb.RemoteError | None:
    if isinstance(result, LargeResult):
        return None
    found = result() if callable(result) else result
    raw = found.value if isinstance(found, LWW) else found
    try:
        value = parse(cb.Value, raw if isinstance(raw, bytes) else b"")
    except BadMessageError:  # the future reports it
        return None
    return None if error_in(value) is None else value.error


def _hash_of_all(given: Mapping[str, cb.Arguments]) -> bytes:
    """Return `CallHeader.arguments_hash` for the arguments of each function."""
    hashes = sorted(
        (name, each.hash or hashlib.sha256(each.SerializeToString(deterministic=True)).digest())
        for name, each in given.items()
    )
    return hashlib.sha256(repr(hashes).encode()).digest()
