"""`Calls` builds the objects that handle a client's calls, and passes events between them."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from ray_sched.client.calls.answer_reader import AnswerReader
from ray_sched.client.calls.call_maker import CallMaker
from ray_sched.client.calls.channel import Events
from ray_sched.client.calls.finder import Finder
from ray_sched.client.calls.futures import Futures
from ray_sched.client.calls.headers import Headers
from ray_sched.client.calls.idempotency_keys import KeyedCalls, Submit
from ray_sched.client.calls.job_calls import JobNeeds
from ray_sched.client.calls.open_call import OpenCall, OpenCalls
from ray_sched.client.calls.renewal import Renewals
from ray_sched.client.calls.sender import Sender
from ray_sched.client.calls.shutdown import ClientShutdown
from ray_sched.client.future import Future
from ray_sched.client.peers.contact import Contact
from ray_sched.client.peers.in_program import retry
from ray_sched.client.streams import Items
from ray_sched.client.values.argument_files import ArgumentFiles
from ray_sched.client.values.large_arguments import LargeArguments
from ray_sched.client.values.large_results import LargeResults
from ray_sched.client.values.stored_results import StoredResults
from ray_sched.core.calls.programs import ID_LENGTH
from ray_sched.errors import BadMessageError, NotRunningError, RaySchedError
from ray_sched.wire import calls_pb2 as pb


def _without_functions(*given: Any) -> Future[Any]:
    raise BadMessageError("this client registers no functions: give the result in place of the future")


class Calls:
    """The calls of one client. Thread-safe.

    Args:
        shows_prints: Show what functions print.
        is_for_server: See `Batches`.
        program: The id of the program. Default: a new one.
        renewals: Those of the parent process, after a fork.
        keys_in_use: See `JobNeeds`.
        before_exit: See `ClientShutdown`.
        submit: Calls a Python function. Only calls that have futures among their arguments need it.
    """

    def __init__(
        self,
        contact: Contact,
        *,
        shows_prints: bool = False,
        is_for_server: bool = False,
        program: str = "",
        renewals: Renewals | None = None,
        keys_in_use: Callable[[], Iterable[str]] = tuple,
        before_exit: Callable[[], None] = lambda: None,
        submit: Submit = _without_functions,
    ) -> None:
        connection, kvs, peer = contact.connection, contact.kvs, contact.peer
        self._connection = connection
        self.program = program or uuid.uuid4().hex[:ID_LENGTH]
        """The program's id, unless a function makes the call: see `core/calls/programs.py`."""
        self.renewals = Renewals(renewals)
        self.needs = JobNeeds(connection, keys_in_use)
        self.table = table = OpenCalls()
        events = Events(self._on_refused, self._on_stored, self._on_new_stream)
        self.channel = channel = peer.channel_type(
            connection, table, events, self.program, reports=contact.is_program, is_for_server=is_for_server
        )
        is_near = peer.is_near(connection)
        files = ArgumentFiles(is_near, peer.ip_for_files(contact.open_ip))
        self.large_arguments = LargeArguments(connection, kvs, peer, channel, files)
        self.large_results = LargeResults(
            connection, kvs, channel.caller, channel.confirm, contact.reopened, bool(contact.open_ip)
        )
        stored = StoredResults(connection, kvs)
        self.sender = sender = Sender(
            connection, table, channel, self.renewals, self.large_arguments, self._on_advice
        )
        self._receiver = receiver = AnswerReader(
            connection, table, channel, sender, stored, self.large_arguments, self.large_results,
            partial(retry, sender),
        )  # fmt: skip
        futures = Futures(connection, table, channel, receiver)
        self.finder = Finder(
            connection, table, channel, sender, receiver, futures, stored, self.large_results
        )
        self.leaving = ClientShutdown(connection, table, channel, self.large_arguments, before_exit)
        common = pb.CallHeader(
            caller=channel.caller,
            stay_bytes=peer.stay_bytes(is_near),
            takes_kept_blobs=True,
            keeps_files=True,
        )
        headers = Headers(connection, files, common, peer.check_options, shows_prints)
        keyed = KeyedCalls(kvs, table, sender, self.finder, submit)
        self._maker = maker = CallMaker(
            self.program, peer, connection, table, channel, headers, sender, futures, self.finder,
            self.leaving, self.needs, files, keyed,
        )  # fmt: skip
        connection.subscribe(receiver.on_message, table.fail_sent)

        self.call_function = maker.call_function
        self.call_many = maker.call_many
        self.block_maker = maker.block_maker
        self.call_dag = maker.call_dag
        self.send = maker.send
        self.offer_job = maker.offer_job
        self.program_of_jobs = maker.program_of_jobs
        self.cancel = futures.cancel
        self.cancel_all = futures.cancel_all
        self.find = self.finder.find
        self.future_of_job = self.finder.future_of_job
        self.close_streams = self.leaving.close_streams
        self.keep_in_touch = channel.keep_in_touch
        self.batches = channel.batches

    def _on_refused(self, call: OpenCall, reply: list[bytes] | RaySchedError) -> None:
        self.sender.on_refused(call, reply)

    def _on_advice(self, call: OpenCall, advice: pb.Advice) -> None:
        self._maker.follow(call, advice)

    def _on_stored(self, call: OpenCall, key: str) -> None:
        self._receiver.wait_for_key(call, key)

    def _on_new_stream(self) -> None:
        self.finder.resume_all()
        self.large_arguments.check_held()
        self.sender.offer_again()

    def new_items(self) -> Items:
        return Items(self._connection)

    def unfinished(self) -> list[Future[Any]]:
        """Return the futures of this client's calls that are not done, without delayed jobs."""
        calls = self.table.unfinished.copy()
        return [future for future, call in calls.items() if not call.options.is_delayed]

    def close(self, *, ends_group: bool = False) -> None:
        """Fail all unfinished calls with NotRunningError. They go on in the group, unless `ends_group`."""
        self.leaving.close_streams()
        self.leaving.leave(waits_for_room=False)
        self.large_arguments.close()
        self.large_results.close(ends_group)
        self.channel.say_goodbye()
        for call in [*self.table.unfinished.values(), *self.table.sent.values()]:
            self.table.fail(call, NotRunningError("the client was closed before the result came"))
