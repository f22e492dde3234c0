"""`Calls` builds the parts that handle a client's calls, and connects them. The rules are in the parts.

A call goes out through `maker`, `submitter`, `sender` and `channel.batches`. It stays in `table` until
`reader` ends its future.

| part | subject |
| --- | --- |
| `maker` | gives a new call its id, future, header and arguments |
| `submitter` | adds it to the table, and serializes its arguments |
| `shutdown` | leaves the pending calls to the scheduler, at `close` or at the program's end |
| `futures` | waits, cancels and asks for states; finds calls that the scheduler has |
| `reader` | ends futures with the scheduler's answers |
| `sender` | sends a call, and sends it again after a refusal |
| `large_arguments`, `large_results` | move and free large values |
| `channel` | makes the messages, in the native protocol or in Cloudburst's |
| `table` | records the pending calls |

A part gets only parts from lower rows. To reach a higher one, it gets a callback. Other modules use the parts
directly.

A `Calls` is a client's session with one scheduler. `routing.py` chooses between several.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final, Protocol

from ray_sched.blobs.shared_files import LARGE_BYTES
from ray_sched.client.calls.answer_reader import AnswerReader
from ray_sched.client.calls.call_maker import CallMaker
from ray_sched.client.calls.channel import Channel, Events
from ray_sched.client.calls.futures import Futures
from ray_sched.client.calls.pending_call import PendingCall, PendingCalls
from ray_sched.client.calls.sender import Sender
from ray_sched.client.calls.shutdown import ClientShutdown
from ray_sched.client.calls.submitter import ClientSide, Submitter
from ray_sched.client.future import Future
from ray_sched.client.peers.contact import Contact
from ray_sched.client.transport.addresses import GroupAddress
from ray_sched.client.values.argument_files import ArgumentFiles
from ray_sched.client.values.large_arguments import LargeArguments
from ray_sched.errors import NotRunningError, RaySchedError
from ray_sched.wire import calls_pb2 as pb

LINGER_S: Final = 2.0
"""The session of a lost scheduler stays open for this time, because other threads may still be sending."""


class Routing(Protocol):
    """What a session needs of its `Router`."""

    def pass_on(self, session: Calls, call: PendingCall, refusal: RaySchedError | None) -> bool: ...
    def await_inputs(self, session: Calls, call: PendingCall) -> None: ...


class Calls:
    """The calls of one client at one scheduler. Thread-safe.

    `beside` is another session of the same client. `routing` takes the calls that belong to another session.
    """

    def __init__(
        self,
        contact: Contact,
        client: ClientSide,
        *,
        beside: Calls | None = None,
        routing: Routing | None = None,
    ) -> None:
        self.program = client.program
        self.connection = contact.connection
        self.contact = contact
        self.peer = contact.peer
        self.takes_all = not (contact.joined or contact.follows_sender)
        """Whether no call needs another scheduler."""
        self._may_move: bool = beside._may_move if beside else bool(routing and contact.follower)
        self._is_ending = False
        self._has_requests_of_member = beside is None
        """Whether this session may have pending requests that another member can take after a failover."""
        self.table = PendingCalls()
        self._build_parts(contact, client, routing)
        if beside is not None:
            self.channel.answers.share_numbers(beside.channel.answers)
            self.large_arguments.numbers = beside.large_arguments.numbers
        # This comes last, because another thread may then deliver messages.
        self.connection.subscribe(self.reader.on_message, self.table.fail_sent, self.channel.answers.on_moved)

    def _build_parts(self, contact: Contact, client: ClientSide, routing: Routing | None) -> None:
        peer = contact.peer
        # The lambdas reach parts that do not exist yet.
        events = Events(
            on_refused=lambda call, reply: self.sender.on_refused(call, reply),  # noqa: PLW0108
            on_stored=lambda call, key: self.reader.wait_for_key(call, key),  # noqa: PLW0108
            on_new_stream=self._on_new_stream,
            on_no_stream=lambda: self.large_arguments.check_held(),  # noqa: PLW0108
        )
        self.channel: Channel = peer.channel_type(
            self.connection,
            self.table,
            events,
            client.program,
            reports=contact.is_program,
            is_for_server=client.is_for_server,
        )
        is_near = peer.reads_local_files and self.connection.is_near
        ip = contact.open_ip if peer.fetches_files else ""
        files = ArgumentFiles(is_near, ip, users=contact.users)
        self.large_arguments: LargeArguments = LargeArguments(contact, self.channel, files)
        self.sender: Sender = Sender(
            self.channel,
            client.renewals,
            self.large_arguments,
            lambda call, advice: self.submitter.follow(call, advice),  # noqa: PLW0108
            partial(routing.pass_on, self) if routing else lambda call, refusal: False,
        )
        self.reader: AnswerReader = AnswerReader(contact, self.sender)
        self.large_results = self.reader.large_results
        self.futures = Futures(self.channel, self.reader)
        self.shutdown = ClientShutdown(self.channel, self.large_arguments, client.before_exit)
        await_inputs = partial(routing.await_inputs, self) if routing else lambda call: None
        self.submitter: Submitter = Submitter(
            contact, client, self.sender, self.futures, self.shutdown, await_inputs
        )
        in_each_header = pb.CallHeader(
            caller=self.channel.caller,
            caller_reports=contact.is_program,
            stay_bytes=LARGE_BYTES if is_near else peer.far_stay_bytes,
            may_move=self._may_move,
        )
        self.maker = CallMaker(client, peer, in_each_header, self.submitter)

    def _on_new_stream(self) -> None:
        """Resynchronize pending calls with the scheduler, which may have restarted and lost messages."""
        self.futures.resume_all()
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
