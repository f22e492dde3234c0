"""`Calls` builds the parts that handle a client's calls, and connects them. The rules are in the parts.

A call goes out through `maker`, `sender` and `channel`. It stays in `table` until `reader` ends its future.

| part | subject |
| --- | --- |
| `maker` | gives a new call its id, future, header and arguments |
| `shutdown` | leaves the open calls to the scheduler, at `close` or at the program's end |
| `finder` | finds calls that the scheduler has: by name, as jobs, and after its restart |
| `futures` | waits, cancels and asks for states, on behalf of futures |
| `reader` | ends futures with the scheduler's answers |
| `sender` | sends a call, and sends it again after a refusal |
| `large_arguments`, `large_results` | move and free large values |
| `channel` | makes the messages, in our protocol or in the original one |
| `table`, `renewals`, `needs` | record the open calls, what to register again, and what jobs need |

A part gets only parts from lower rows. To reach a higher one, it gets one of the `_on_...` methods below.
Other modules use the parts directly: `client.calls.maker.call_function(...)`.

With several members, a second `Calls` has the connection to the primary. It is opened on demand.
`maker` is then a `RoutingMaker`, which chooses between the two.
"""

from __future__ import annotations

import contextlib
import itertools
import threading
import uuid
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import CancelledError, ThreadPoolExecutor
from functools import partial
from typing import Any, Final, cast

from ray_sched.client.calls.answer_reader import AnswerReader
from ray_sched.client.calls.call_maker import CallMaker
from ray_sched.client.calls.channel import Channel, Events
from ray_sched.client.calls.finder import Finder
from ray_sched.client.calls.futures import Futures
from ray_sched.client.calls.headers import Headers
from ray_sched.client.calls.idempotency_keys import KeyedCalls, Submit
from ray_sched.client.calls.job_calls import JobNeeds
from ray_sched.client.calls.pending_call import PendingCall, PendingCalls
from ray_sched.client.calls.renewal import Renewals
from ray_sched.client.calls.routing import RoutingMaker
from ray_sched.client.calls.sender import Sender
from ray_sched.client.calls.shutdown import ClientShutdown
from ray_sched.client.future import Future
from ray_sched.client.options import Options
from ray_sched.client.peers.contact import Contact
from ray_sched.client.peers.greeting import catch_up
from ray_sched.client.peers.in_program import retry
from ray_sched.client.streams import Items
from ray_sched.client.transport.port_probe import unless_down
from ray_sched.client.transport.routes import resolve
from ray_sched.client.values.argument_files import ArgumentFiles
from ray_sched.client.values.large_arguments import LargeArguments
from ray_sched.client.values.large_results import LargeResults
from ray_sched.client.values.stored_results import StoredResults
from ray_sched.core.calls.call import header_of
from ray_sched.core.calls.programs import DETACHED, ID_LENGTH, is_program, program_of
from ray_sched.errors import InvalidArgumentError, NotRunningError, RaySchedError
from ray_sched.runtime import nesting
from ray_sched.wire import calls_pb2 as pb

REQUEST_S: Final = 5.0
"""Time for which a member may be silent when it is asked for its state."""


def _without_functions(*given: Any) -> Future[Any]:
    raise InvalidArgumentError("this client registers no functions: give the result in place of the future")


class Calls:
    """The calls of one client. Thread-safe.

    Args:
        shows_prints: Show what functions print.
        is_for_server: Calls come from an event loop that never blocks, and are sent at its next turn.
        program: The id of the program. Default: a new one.
        renewals: Those of the parent process, after a fork.
        keys_in_use: Returns the store keys of the code and the shared values that a new job may need.
        before_exit: Runs at the program's normal end, and may still make calls.
        submit: Calls a Python function. Only calls that have futures among their arguments need it.
        beside: The `Calls` of the client's own member, if this one is for the primary.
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
    ) -> None:
        self.program = program or uuid.uuid4().hex[:ID_LENGTH]
        """The program's id, unless a function makes the call: see `core/calls/programs.py`."""
        self._numbers: Iterator[int] = beside._numbers if beside else itertools.count(1)
        """The numbers in the ids of calls. Ids are store keys, too, so all members' calls share them."""
        self._beside = beside
        self._contact = contact
        self.connection = connection = contact.connection
        self.peer = contact.peer
        self._is_near = contact.peer.is_near(connection)
        self.table = PendingCalls()
        self.renewals: Renewals = beside.renewals if beside else Renewals(renewals)
        self.needs: JobNeeds = beside.needs if beside else JobNeeds(keys_in_use)
        self._build_sending(contact, is_for_server)
        self._build_receiving(contact)
        self.shutdown = ClientShutdown(
            connection, self.table, self.channel, self.large_arguments, before_exit
        )
        self._build_maker(contact, shows_prints, submit)
        self._another = partial(
            Calls,
            shows_prints=shows_prints,
            is_for_server=is_for_server,
            before_exit=before_exit,
            submit=submit,
        )
        self._router: RoutingMaker | None = None
        self._others: dict[str, Calls] = {}
        """The `Calls` for the primary, at "", and for other schedulers, by host."""
        self._opening = threading.Lock()
        self._changes = object()
        """A token of this client's latest change of a function or DAG."""
        self._known_changes: dict[str, object] = {}
        """The latest such token that each of the others has caught up with."""
        self._redirecting = ThreadPoolExecutor(1, "primary")
        if beside is None:
            self._route_if_needed()
            if contact.follower is not None:
                contact.follower.on_greeting = self._route_if_needed
        # This comes last, because another thread may then deliver messages.
        connection.subscribe(self.reader.on_message, self.table.fail_sent, self.channel.answers.on_moved)

    def _build_sending(self, contact: Contact, is_for_server: bool) -> None:
        connection, peer = contact.connection, contact.peer
        events = Events(self._on_refused, self._on_stored, self._on_new_stream, self._on_no_stream)
        self.channel: Channel = peer.channel_type(
            connection,
            self.table,
            events,
            self.program,
            reports=contact.is_program,
            is_for_server=is_for_server,
        )
        self._files = ArgumentFiles(
            self._is_near,
            peer.ip_for_files(contact.open_ip),
            may_be_linked=peer.links_files,
            users=contact.users,
        )
        self.large_arguments: LargeArguments = LargeArguments(
            connection, contact.kvs, peer, self.channel, self._files
        )
        self.sender = Sender(
            connection,
            self.table,
            self.channel,
            self.renewals,
            self.large_arguments,
            self._on_advice,
            self._on_not_primary,
        )

    def _build_receiving(self, contact: Contact) -> None:
        connection, table, channel, sender = contact.connection, self.table, self.channel, self.sender
        stored = StoredResults(connection, contact.kvs)
        self.large_results = LargeResults(
            connection, contact.kvs, channel.caller, channel.confirm, contact.reopened, bool(contact.open_ip)
        )
        self.reader: AnswerReader = AnswerReader(
            connection,
            table,
            channel,
            sender,
            stored,
            self.large_arguments,
            self.large_results,
            retry=partial(retry, sender),
        )
        self.futures = Futures(connection, table, channel, self.reader)
        self.finder = Finder(
            connection, table, channel, sender, self.reader, self.futures, stored, self.large_results
        )

    def _build_maker(self, contact: Contact, shows_prints: bool, submit: Submit) -> None:
        connection, peer = contact.connection, contact.peer
        in_each_header = pb.CallHeader(
            caller=self.channel.caller,
            caller_reports=contact.is_program,
            stay_bytes=peer.stay_bytes(self._is_near),
            takes_kept_blobs=True,
            keeps_files=True,
        )
        self.maker = self._own_maker = CallMaker(
            program=self.program,
            numbers=self._numbers,
            await_inputs=self._await_inputs,
            peer=peer,
            connection=connection,
            table=self.table,
            channel=self.channel,
            headers=Headers(connection, self._files, in_each_header, peer.check_options, shows_prints),
            sender=self.sender,
            futures=self.futures,
            finder=self.finder,
            shutdown=self.shutdown,
            needs=self.needs,
            files=self._files,
            keyed=KeyedCalls(contact.kvs, self.table, self.sender, self.finder, submit),
        )

    # --- events that go from a lower part to a higher one ---

    def _on_refused(self, call: PendingCall, reply: list[bytes] | RaySchedError) -> None:
        """The scheduler has refused a call, or has not replied."""
        self.sender.on_refused(call, reply)

    def _on_advice(self, call: PendingCall, advice: pb.Advice) -> None:
        """The scheduler wants a refused call in another form."""
        self._own_maker.follow(call, advice)

    def _on_stored(self, call: PendingCall, key: str) -> None:
        """An original scheduler has accepted a call. Its result will be at a store key."""
        self.reader.wait_for_key(call, key)

    def _on_new_stream(self) -> None:
        """The scheduler may have restarted, so answers and replies may be lost."""
        self.finder.resume_all()
        self.large_arguments.check_held()
        self.sender.offer_again()

    def _on_no_stream(self) -> None:
        """The scheduler takes this program for dead, so it does not say which files are free."""
        self.large_arguments.check_held()

    def _on_not_primary(self, call: PendingCall) -> None:
        """The member has refused a call that only the primary takes."""
        self.table.withdraw(call, "defer")
        router = self._route()
        if not router.needs_primary("", call.options):
            router.of_apps.add(header_of(call.header).name)
        try:
            self._redirecting.submit(self._redirect, call)
        except RuntimeError:  # the program ends
            self._redirect(call)

    # --- the primary ---

    def _route_if_needed(self) -> None:
        if self._contact.primary or self._contact.follows_sender:
            self._route()

    def _route(self) -> RoutingMaker:
        if self._router is None:
            self._router = RoutingMaker(
                self._own_maker, lambda: self.primary()._own_maker, routes_all=self._contact.follows_sender
            )
            self.maker = cast(CallMaker, self._router)
            self.needs.repeat()
        return self._router

    def primary(self) -> Calls:
        """Return the `Calls` for jobs, idempotency keys, locks, limits, schedules and apps, maybe this one.

        The primary then knows the functions and DAGs of this client. Raises NotRunningError, TimedOutError.
        """
        if self._router is None:
            return self
        sender = nesting.foreign_sender() if self._contact.follows_sender else ""
        if self._contact.follows_sender and not sender:
            return self
        if (changes := self._changes) != self._known_changes.get(sender):
            with self.unless_primary_down():
                # The request is made without the lock, which a callback may need.
                catch_up(self._other(sender).connection, REQUEST_S)
            self._known_changes[sender] = changes
        return self._others[sender]

    def _other(self, sender: str) -> Calls:
        with self._opening:
            if sender not in self._others:
                if self.connection.is_closed or self._contact.open_other is None:
                    raise NotRunningError("the client is closed: connect again")
                contact = self._contact.open_other(self._contact, sender)
                self._others[sender] = self._another(contact, program=self.program, beside=self)
            return self._others[sender]

    def _await_inputs(self, call: PendingCall) -> None:
        """Wait in this thread for the inputs that a call of the primary has at the client's own member.

        The primary cannot accept the call before. If it waited in the background, later calls would take
        its idempotency key or its lock first, and a job would be lost with the program.
        """
        member, options = self._beside, call.options
        if member is None or not member._contact.is_joined or member.connection.is_in_callback():
            return
        is_ordered = options.detached or options.key is not None or options.lock
        if is_ordered and not self.connection.is_in_callback():
            for future in call.dependencies.futures.values():
                if future in member.table.unfinished:
                    with contextlib.suppress(CancelledError):
                        future.exception()

    def would_wait(self, name: str, options: Options) -> bool:
        """Return whether making a call would wait for `primary`."""
        router = self._router if self._changes != self._known_changes.get("") else None
        return router is not None and router.needs_primary(name, options)

    def unless_down(self) -> contextlib.AbstractContextManager[None]:
        """Return a context that fails at once while the group is known to be down."""
        follower = self._contact.follower
        return unless_down(self.connection.host, follower.hosts if follower else ())

    def unless_primary_down(self) -> contextlib.AbstractContextManager[None]:
        """Return such a context for the primary. Behind a relay, it cannot be probed."""
        if not self._contact.primary:
            return self.unless_down()
        if self.connection.route.relay_port:
            return contextlib.nullcontext()
        return unless_down(self._contact.primary, title="primary")

    def on_catalog_changed(self) -> None:
        """Note that this client has changed a function or a DAG at its member."""
        self._changes = object()

    def on_apps_changed(self) -> None:
        """Let the member learn what this client has changed at the primary. It does so soon in any case."""
        if self._router is not None:
            with contextlib.suppress(RaySchedError):
                catch_up(self.connection, REQUEST_S)

    def _redirect(self, call: PendingCall) -> None:
        holder, future = self, call.future
        try:
            primary = self.primary()
            primary.table.unfinished[future], holder = call, primary
            if self.table.unfinished.pop(future, None) is None:  # it was cancelled
                del primary.table.unfinished[future]
                return
            # A thread that waits for the result may be receiving from the member.
            future.add_done_callback(lambda _: self.connection.call_later(0.0, lambda: None))
            primary.maker.adopt(call)
        except Exception as error:
            holder.table.fail(call, error)

    def holder_of(self, name: str, timeout_s: float) -> Calls:
        """Return the `Calls` whose scheduler has a call, by id or idempotency key. Raises as `primary`."""
        if self._router is None:
            return self
        may_be_plain = not program_of(name).endswith(DETACHED)
        is_here = may_be_plain and (self.finder.own(name) or self.channel.state_of(name, timeout_s))
        return self if is_here else self.primary()

    def holders_of(self, name: str, timeout_s: float) -> list[Calls]:
        """Return `holder_of` for a call. A program may have calls at each member. Raises as `primary`."""
        if self._router is None or not is_program(name):
            return [self.holder_of(name, timeout_s)]
        holders, follower = [self], self._contact.follower
        if self._contact.is_joined or self._contact.follows_sender:
            holders.append(self.primary())
        if follower is not None and not self.connection.route.relay_port:
            member = follower.greeting.membership
            for address in {*member.others} - {*resolve([member.primary] if member.primary else [])}:
                with contextlib.suppress(NotRunningError):  # its calls have ended with it
                    holders.append(self._other(address))
        return holders

    def opened(self) -> list[Calls]:
        """Return this object, and those for other schedulers that are open."""
        return [self, *self._others.copy().values()]

    # --- for the client ---

    def new_items(self) -> Items:
        """Return a buffer for the items of a streamed call."""
        return Items(self.connection)

    def unfinished(self) -> list[Future[Any]]:
        """Return the futures of this client's calls that are not done, without delayed jobs."""
        calls = [item for each in self.opened() for item in each.table.unfinished.copy().items()]
        return [future for future, call in calls if not call.options.is_delayed]

    def close(self, *, ends_group: bool = False) -> None:
        """Fail all unfinished calls with NotRunningError. They go on in the group, unless `ends_group`."""
        self._redirecting.shutdown(wait=not self.connection.is_in_callback())
        for other in self.opened()[1:]:
            other.close()
            other.connection.close()
        self.shutdown.close_streams()
        self.shutdown.leave(waits_for_room=False)
        self.large_arguments.close()
        self.large_results.close(ends_group)
        self.channel.say_goodbye()
        for call in [*self.table.unfinished.values(), *self.table.sent.values()]:
            self.table.fail(call, NotRunningError("the client was closed before the result came"))
