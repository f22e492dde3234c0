"""Calls with a `key`. Two calls with the same key must have the same arguments.

The Ingress compares a hash of the arguments on arrival. That hash leaves out arguments with futures, so
the call need not wait in the program. These are compared later: the executor of the first call stores their
hashes. If a later call gets the shared result, its client waits for its own futures, and compares.

| the call that has the key | a later call |
| --- | --- |
| has futures | is compared later. Without futures it is refused once, and then says that it will compare. |
| has none | is refused once if it has futures, and is then sent with their results. |
| fails with an input | is made again if its own inputs succeed: the key is free by then. |
"""

from __future__ import annotations

import hashlib
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cache, partial
from typing import Any, Final

from ray_sched.client.calls import inputs
from ray_sched.client.calls.arguments import ArgumentDependencies, Given, arguments_in
from ray_sched.client.calls.open_call import Check, OpenCall, OpenCalls, Outcome
from ray_sched.client.future import Future, LargeResult
from ray_sched.client.in_flight.sending import Sender
from ray_sched.client.peers import in_program
from ray_sched.client.uploads.fingerprints import ArgumentHash, hash_arguments
from ray_sched.code.hashes import NO_HASH
from ray_sched.core.calls import keys, original_messages
from ray_sched.core.calls.call import header_of
from ray_sched.core.catalog.registry import GENERATED_MARK
from ray_sched.errors import BadMessageError, RefusedError
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import LWW
from ray_sched.serialization.values import error_in, from_value
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import parse

HASHES: Final = "ray_sched/arguments/"

Send = Callable[[OpenCall, Given], None]


class KeyedCalls:
    """Thread-safe."""

    def __init__(self, kvs: KvsClient, table: OpenCalls, sender: Sender) -> None:
        self._kvs = kvs
        self._table = table
        self._sender = sender

    def prepare(self, call: OpenCall, given: Given, send: Send) -> None:
        """Add the hashes to a call's header. `send` sends it anew, with other arguments."""
        by_function = arguments_in(given)
        hashes = {function: hash_arguments(arguments) for function, arguments in by_function.items()}
        named = {_lasting_name(call, name): arguments for name, arguments in by_function.items()}
        call.change_header(arguments_hash=original_messages.hash_of(named, has_fingerprint=False))
        if futures := call.dependencies.futures:
            places = sorted(
                (_lasting_name(call, name), _labels_of_futures(by_function[name], hashes[name]))
                for name in by_function
            )
            call.change_header(future_places=hashlib.sha256(repr(places).encode()).digest())
            self._compare_later(call, by_function, hashes)
            call.reshape = partial(self._send_results, {**futures}, send)
        else:
            call.reshape = self._offer_to_compare

    # --- after a refusal ---

    def _send_results(self, futures: dict[str, Future[Any]], send: Send, call: OpenCall) -> None:
        """Send a call with the results in the places of its futures."""
        given, header = _given(call.header, call.arguments), pb.CallHeader.FromString(call.header)
        for name in "has_futures", "future_places", "hashes", "has_files":
            header.ClearField(name)  # type: ignore[arg-type]
        call.header, call.inputs, call.check = header.SerializeToString(), (), None
        call.dependencies.futures, call.sent_at, call.has_files = futures, 0.0, False
        self._table.sent.pop(call.future.id, None)
        in_program.send_with_values(call, given, self._table, send)

    def _offer_to_compare(self, call: OpenCall) -> None:
        by_function = arguments_in(_given(call.header, call.arguments))
        self._compare_later(
            call, by_function, {name: hash_arguments(each) for name, each in by_function.items()}
        )
        self._sender.send_again(call)

    # --- comparing ---

    def _compare_later(
        self,
        call: OpenCall,
        by_function: Mapping[str, cb.Arguments],
        hashes: Mapping[str, Sequence[ArgumentHash]],
    ) -> None:
        messages = _messages(call, by_function, hashes)
        call.change_header(hashes=messages)
        # It keeps the files of the arguments, and the futures, which `inputs.split` takes from the call.
        needs = ArgumentDependencies()
        needs.futures, needs.files = {**call.dependencies.futures}, call.dependencies.files
        call.check = self._in_thread(partial(self._check, call, needs))

    def _in_thread(self, check: Check) -> Check:
        """The thread that receives must not wait for the store."""

        def run(waiting: OpenCall, result: Outcome) -> None:
            try:
                check(waiting, result)
            except Exception as error:
                self._table.fail(waiting, error)

        def start(waiting: OpenCall, result: Outcome) -> None:
            try:
                threading.Thread(target=run, args=(waiting, result), name="compare", daemon=True).start()
            except RuntimeError:  # the program ends
                run(waiting, result)

        return start

    def _check(self, made: OpenCall, needs: ArgumentDependencies, waiting: OpenCall, result: Outcome) -> None:
        """End a call with the result of its key, unless that call had other inputs.

        `waiting` is the call that was `made`, or the one that watches its job.
        """
        end = partial(self._table.end, waiting, result)
        when_done = partial(
            inputs.when_done, needs, made.future.what, fail=partial(self._table.fail, waiting)
        )
        if (error := _error_in(result)) is not None:
            is_of_other_input = bool(error.input_id) and error.input_id not in needs.futures
            if is_of_other_input and waiting is made and not made.has_lost_key:
                when_done(partial(self._make_again, made))
            else:
                end()
        elif (first := self._hashes_of_first(made)) is None:
            end()
        else:
            when_done(partial(_compare, made, needs.futures, first, end))

    def _make_again(self, call: OpenCall) -> None:
        call.has_lost_key = call.dependencies.must_wait = True
        self._sender.send_later(call, 0.0, is_new=True)

    def _hashes_of_first(self, call: OpenCall) -> list[pb.ArgumentHashes] | None:
        """Return those of the call that has run; None if that is this call, or if they are not known."""
        own = header_of(call.header).fields.hashes.values()
        found = self._kvs.get_many([each.key for each in own]).values()
        stored = [
            parse(pb.ArgumentHashes, each.value) for each in found if isinstance(each, LWW) and each.value
        ]
        calls = {each.call for each in stored}
        if len(calls) != 1 or calls == {each.call for each in own}:
            return None
        return stored if len(stored) == min(len(own), stored[0].functions) else None


def _compare(
    call: OpenCall,
    futures: Mapping[str, Future[Any]],
    first: list[pb.ArgumentHashes],
    end: Callable[[], None],
) -> None:
    """Call `end` if the arguments of a call have these hashes, else raise RefusedError."""
    header, by_function = header_of(call.header), arguments_in(_given(call.header, call.arguments))
    result_of = cache(lambda name: from_value(inputs.value_of(futures[name])))
    hashes = {name: hash_arguments(arguments, result_of) for name, arguments in by_function.items()}
    own = [*_messages(call, by_function, hashes).values()]
    unknown = {label for each in (*own, *first) for label, hash in _pairs(each) if hash == NO_HASH}
    if _comparable(own, unknown) != _comparable(first, unknown):
        raise RefusedError(f"call {call.future.what}: {keys.other_arguments(header)}")
    end()


def _pairs(message: pb.ArgumentHashes) -> Iterable[tuple[str, str]]:
    return zip(message.labels, message.hashes, strict=True)


def _comparable(messages: Iterable[pb.ArgumentHashes], unknown: set[str]) -> list[Any]:
    return sorted(
        (each.functions, each.function, sorted(pair for pair in _pairs(each) if pair[0] not in unknown))
        for each in messages
    )


def _messages(
    call: OpenCall,
    by_function: Mapping[str, cb.Arguments],
    hashes: Mapping[str, Sequence[ArgumentHash]],
) -> dict[str, pb.ArgumentHashes]:
    prefix = HASHES + hashlib.sha256(repr(keys.identity(header_of(call.header))).encode()).hexdigest()
    return {
        name: pb.ArgumentHashes(
            key=f"{prefix}/{number}",
            call=call.future.id,
            function=_lasting_name(call, name),
            functions=len(by_function),
            labels=_labels(arguments),
            hashes=[each.short for each in hashes[name]],
        )
        for number, (name, arguments) in enumerate(by_function.items())
    }


def _lasting_name(call: OpenCall, function: str) -> str:
    """Return a name for a function of a DAG that does not depend on line numbers."""
    if not call.options.fingerprint or function not in call.functions:
        return function
    title = function.partition(GENERATED_MARK)[0]
    alike = [each for each in call.functions if each.partition(GENERATED_MARK)[0] == title]
    return title if function == alike[0] else f"{title} {alike.index(function)}"


def _labels(arguments: cb.Arguments) -> list[str]:
    positional = len(arguments.values) - len(arguments.keywords)
    return [*map(str, range(positional)), *arguments.keywords]


def _labels_of_futures(arguments: cb.Arguments, hashes: Sequence[ArgumentHash]) -> list[str]:
    return sorted(label for label, each in zip(_labels(arguments), hashes, strict=True) if not each.full)


def _given(header: bytes, arguments: bytes) -> Given:
    """Return the arguments of a sent call, without the results that were sent along."""
    given: Given = (
        parse(cb.DagCall, arguments) if header_of(header).is_dag else parse(cb.Arguments, arguments)
    )
    given.ClearField("inputs")
    return given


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
