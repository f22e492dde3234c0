"""`Calls` builds the parts that handle a client's calls, and connects them. The rules are in the parts.

A call goes out through `maker`, `submitter`, `encoder`, `sender` and `channel`. It stays in `table` until
`reader` ends its future.

| part | subject |
| --- | --- |
| `maker` | gives a new call its id, future, header and arguments |
| `submitter` | adds it to the table, with the stream, the span and the locks of its caller |
| `encoder` | serializes its arguments |
| `shutdown` | leaves the pending calls to the scheduler, at `close` or at the program's end |
| `finder` | finds calls that the scheduler has: by name, as jobs, and after its restart |
| `futures` | waits, cancels and asks for states, on behalf of futures |
| `reader` | ends futures with the scheduler's answers |
| `sender` | sends a call, and sends it again after a refusal |
| `large_arguments`, `large_results` | move and free large values |
| `channel` | makes the messages, in the native protocol or in Cloudburst's |
| `table`, `renewals`, `needs` | record the pending calls, what to register again, and what jobs need |

A part gets only parts from lower rows. To reach a higher one, it gets a callback. Other modules use the parts
directly.

A `Calls` is a client's session with one scheduler. `routing.py` chooses between several.
"""

from __future__ import annotations

import itertools
import os
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, Final, Protocol

from ray_sched.blobs.shared_files import LARGE_BYTES
from ray_sched.client.calls.answer_reader import AnswerReader
from ray_sched.client.calls.call_maker import CallMaker
from ray_sched.client.calls.channel import Channel, Events
from ray_sched.client.calls.encoder import Encoder
from ray_sched.client.calls.finder import Finder
from ray_sched.client.calls.futures import Futures
from ray_sched.client.calls.headers import Headers
from ray_sched.client.calls.idempotency_keys import KeyedCalls, Submit
from ray_sched.client.calls.job_calls import JobNeeds
from ray_sched.client.calls.pending_call import PendingCall, PendingCalls
from ray_sched.client.calls.renewal import Renewals
from ray_sched.client.calls.sender import Sender
from ray_sched.client.calls.shutdown import ClientShutdown
from ray_sched.client.calls.submitter import Submitter
from ray_sched.client.future import Future
from ray_sched.client.peers.contact import Contact
from ray_sched.client.peers.in_program import retry
from ray_sched.client.peers.peer import Feature
from ray_sched.client.transport.addresses import GroupAddress
from ray_sched.client.values.argument_files import ArgumentFiles
from ray_sched.client.values.large_arguments import LargeArguments
from ray_sched.client.values.large_results import LargeResults
from ray_sched.client.values.stored_results import StoredResults
from ray_sched.core.calls.programs import ID_LENGTH
from ray_sched.errors import InvalidArgumentError, NotRunningError, RaySchedError
from ray_sched.wire import calls_pb2 as pb

LINGER_S: Final = 2.0
"""The session of a lost scheduler stays open for this time, because other threads may still be sending."""


class Routing(Protocol):
    """What a session needs of its `Router`."""

    def pass_on(self, session: Calls, call: PendingCall, refusal: RaySchedError | None) -> bool: ...
    def await_inputs(self, session: Calls, call: PendingCall) -> None: ...


def _without_functions(*given: Any) -> Future[Any]:
    raise InvalidArgumentError("this client cannot register functions: pass the result instead of the future")


class Calls:
    """The calls of one client at one scheduler. Thread-safe.

    Args:
        shows_prints: Show what functions print.
        is_for_server: Calls come from an event loop that never blocks, and are sent at its next turn.
        program: The id of the program. Default: a new one.
        renewals: Those of the parent process, after a fork.
        keys_in_use: Returns the store keys of the code and the shared values that a new job may need.
        before_exit: Runs at the program's normal end, and may still make calls.
        submit: Calls a Python function. Only calls that have futures among their arguments need it.
        beside: Another session of the same client.
        routing: Takes the calls that belong to another session.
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
        beside: Calls | None = None,
        routing: Routing | None = None,
    ) -> None:
        self.program: str = beside.program if beside else program or os.urandom(ID_LENGTH // 2).hex()
        """The program's id, unless a function makes the call: see `core/calls/programs.py`."""
        self._numbers: Iterator[int] = beside._numbers if beside else itertools.count(1)
        """The numbers in the ids of calls. Ids are store keys, too, so all members' calls share them."""
        self.connection = connection = contact.connection
        self.contact = contact
        self.peer = contact.peer
        self.takes_all = not (contact.joined or contact.follows_sender)
        """Whether no call needs another scheduler."""
        self._routing = routing
        self._may_move: bool = beside._may_move if beside else bool(routing and contact.follower)
        self._is_ending = False
        self._has_requests_of_member = beside is None
        """Whether this session may have pending requests that another member can take after a failover."""
        self._is_near = contact.peer.reads_local_files and connection.is_near
        self.table = PendingCalls()
        self.renewals: Renewals = beside.renewals if beside else Renewals(renewals)
        self.needs: JobNeeds = beside.needs if beside else JobNeeds(keys_in_use)
        self._build_sending(contact, is_for_server)
        if beside is not None:
            self.channel.answers.share_numbers(beside.channel.answers)
            self.large_arguments.numbers = beside.large_arguments.numbers
        self._build_receiving(contact)
        self.shutdown = ClientShutdown(
            connection, self.table, self.channel, self.large_arguments, before_exit
        )
        self._build_maker(contact, shows_prints, submit)
        # This comes last, because another thread may then deliver messages.
        connection.subscribe(self.reader.on_message, self.table.fail_sent, self.channel.answers.on_moved)

    def _build_sending(self, contact: Contact, is_for_server: bool) -> None:
        # The lambdas reach parts that do not exist yet.
        events = Events(
            on_refused=lambda call, reply: self.sender.on_refused(call, reply),  # noqa: PLW0108
            on_stored=lambda call, key: self.reader.wait_for_key(call, key),  # noqa: PLW0108
            on_new_stream=self._on_new_stream,
            on_no_stream=lambda: self.large_arguments.check_held(),  # noqa: PLW0108
        )
        self.channel: Channel = self.peer.channel_type(
            self.connection,
            self.table,
            events,
            self.program,
            reports=contact.is_program,
            is_for_server=is_for_server,
        )
        self._files = ArgumentFiles(
            self._is_near,
            contact.open_ip if self.peer.fetches_files else "",
            may_be_linked=self.peer.links_files,
            users=contact.users,
        )
        self.large_arguments: LargeArguments = LargeArguments(
            self.connection, contact.kvs, self.peer, self.channel, self._files
        )
        self.sender: Sender = Sender(
            self.connection,
            self.table,
            self.channel,
            self.renewals,
            self.large_arguments,
            lambda call, advice: self.encoder.follow(call, advice),  # noqa: PLW0108
            partial(self._routing.pass_on, self) if self._routing else lambda call, refusal: False,
        )

    def _build_receiving(self, contact: Contact) -> None:
        stored = StoredResults(self.connection, contact.kvs)
        self.large_results = LargeResults(
            self.connection,
            contact.kvs,
            self.channel.caller,
            self.channel.answers.confirm,
            contact.reopened,
            bool(contact.open_ip),
            is_joined=bool(contact.joined),
        )
        self.reader: AnswerReader = AnswerReader(
            self.connection,
            self.table,
            self.channel,
            self.sender,
            stored,
            self.large_arguments,
            self.large_results,
            retry=partial(retry, self.sender),
        )
        self.futures = Futures(self.connection, self.table, self.channel, self.reader)
        self.finder = Finder(
            self.connection,
            self.table,
            self.channel,
            self.sender,
            self.reader,
            self.futures,
            stored,
            self.large_results,
        )

    def _build_maker(self, contact: Contact, shows_prints: bool, submit: Submit) -> None:
        in_each_header = pb.CallHeader(
            caller=self.channel.caller,
            caller_reports=contact.is_program,
            stay_bytes=LARGE_BYTES if self._is_near else self.peer.far_stay_bytes,
            takes_kept_blobs=True,
            keeps_files=True,
            may_move=self._may_move,
        )
        self.encoder: Encoder = Encoder(
            self.table,
            self.sender,
            self._files,
            KeyedCalls(contact.kvs, self.table, self.sender, self.finder, submit),
            partial(self.needs.send, self.connection) if self.peer.has(Feature.JOBS) else None,
        )
        self.submitter = Submitter(
            self.connection,
            self.peer,
            self.table,
            self.channel,
            self.futures,
            self.shutdown,
            self.encoder,
            partial(self._routing.await_inputs, self) if self._routing else lambda call: None,
            shows_prints=shows_prints,
        )
        self.maker = CallMaker(
            self.program,
            self._numbers,
            self.futures.links,
            self.peer,
            Headers(self.connection, self._files, in_each_header, self.peer.check_options, shows_prints),
            self._files,
            self.submitter,
            self.finder,
        )

    def _on_new_stream(self) -> None:
        """Resynchronize pending calls with the scheduler, which may have restarted and lost messages."""
        self.finder.resume_all()
        self.large_arguments.check_held()
        self.sender.offer_again()

    def unfinished(self) -> list[Future[Any]]:
        """Return the futures of the calls that are not done, without delayed jobs."""
        return [
            future for future, call in self.table.unfinished.copy().items() if not call.options.is_delayed
        ]

    # --- failover ---

    def succeed(self, old: Calls, group_address: GroupAddress) -> None:
        """Take over from the session `old` as the one that sends plain calls. Raises RaySchedError."""
        assert self.contact.follower is not None and old.contact.follower is not None
        self.contact.follower.succeed(old.contact.follower, group_address)
        self.sender.is_left = False
        self._has_requests_of_member = True
        answers, earlier = self.channel.answers, old.channel.answers
        answers.maps, earlier.maps = earlier.maps, answers.maps
        if self.peer.takes_parts and old.large_arguments.shared is not None:
            self.large_arguments.reuse_with(old.large_arguments.shared)
        if not self.shutdown.is_planned:
            self.shutdown.plan()

    @property
    def is_in_use(self) -> bool:
        """Whether the session is open, or still has waiting calls or large results."""
        return bool(not self.connection.is_closed or self.table.unfinished or self.large_results.held)

    def mute(self) -> None:
        """Send no further call, and ask for no answers."""
        self.sender.is_left = True
        self.channel.answers.is_muted = True

    def abandon(self, is_lost: Callable[[PendingCall], bool]) -> None:
        """Fail the calls for which `is_lost` is true, because their scheduler is lost.

        Calls that have never left this program move to another session instead.
        """

        def lost() -> list[PendingCall]:
            return [call for call in [*self.table.sent.values()] if is_lost(call)]

        def fail_accepted() -> None:
            for call in lost():
                if call.is_accepted:
                    self.sender.fail_as_lost(call)

        if self._has_requests_of_member or lost():  # not always, or the requests of jobs would never time out
            self._has_requests_of_member = False
            self.channel.batches.send()
            self.connection.abandon()
            self.connection.call_later(0.0, fail_accepted)

    def end(self, successor: Calls) -> None:
        """Abandon all calls of a lost scheduler, and close the session without notifying the scheduler."""

        def close() -> None:
            self.abandon(lambda call: True)
            self.connection.close_for(successor.connection)
            self.large_arguments.close()

        if not self._is_ending:
            self._is_ending = True
            self.mute()
            self.large_results.expect_in_store()
            self.abandon(lambda call: True)
            self.connection.call_later(LINGER_S, close)

    def close(self, *, ends_group: bool = False) -> None:
        """Fail all unfinished calls with NotRunningError. They continue in the group, unless `ends_group`."""
        self.shutdown.close()
        self.large_arguments.close()  # only now: the shutdown copies from its files
        self.large_results.close(ends_group)
        if not self._is_ending:
            self.channel.say_goodbye()
        for call in [*self.table.unfinished.values(), *self.table.sent.values()]:
            self.table.fail(call, NotRunningError("the client was closed before the result arrived"))
