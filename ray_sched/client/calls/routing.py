"""Chooses the scheduler for each call, if several groups form one system.

A client has at most one *session* with each scheduler: a `Calls` with its own connection. Plain calls go to
the session `member`. The primary gets jobs, calls with an idempotency key, a lock or a limit, and the calls
of apps. A client learns that a function belongs to an app from its member's refusal.

If the member drains or is lost, another session becomes the member. The old session passes on the calls that
have certainly not started, and still receives the results of the others. These fail with a lost scheduler.

On a shared executor, the scheduler that has sent the running call takes the primary's place, for all calls.
"""

from __future__ import annotations

import contextlib
import logging
import math
import threading
import time
from collections.abc import Callable
from concurrent.futures import CancelledError, ThreadPoolExecutor
from functools import partial
from typing import Any, Final

from ray_sched.basics.locks import new_reentrant_lock
from ray_sched.client.calls.call_maker import CallMaker
from ray_sched.client.calls.owner import Calls
from ray_sched.client.calls.pending_call import PendingCall
from ray_sched.client.calls.submitter import ClientSide
from ray_sched.client.future import Future
from ray_sched.client.options import Options
from ray_sched.client.peers.contact import Contact
from ray_sched.client.peers.greeting import catch_up
from ray_sched.client.transport.addresses import GroupAddress, resolve
from ray_sched.client.transport.connection import AbandonedError
from ray_sched.client.transport.port_probe import unless_down
from ray_sched.core.calls.call import header_of
from ray_sched.core.calls.option_rules import needs_primary
from ray_sched.core.calls.programs import DETACHED, is_program, program_of
from ray_sched.errors import NotPrimaryError, NotRunningError, RaySchedError
from ray_sched.runtime import nesting

log = logging.getLogger(__name__)

REQUEST_S: Final = 5.0
"""The timeout of a request for a member's state."""
SEARCH_PERIOD_S: Final = 0.5
"""After a search that has found no other member, there is none for this time."""
CANCEL_POLL_S: Final = 0.01
PRIMARY: Final = ""
"""The name of the primary's session. Other sessions are named by their scheduler's address."""


class Router:
    """Owns the sessions of one client, and finds the one for a call or a request. Thread-safe."""

    def __init__(self, contact: Contact, client: ClientSide) -> None:
        self._client = client
        self._of_apps: set[str] = set()
        """The functions and DAGs whose calls a member has refused."""
        self._lock = new_reentrant_lock()
        self._is_closed = False
        self._ended: list[Calls] = []
        """The sessions of lost schedulers, while they are in use."""
        self._changes = object()
        """A token of this client's latest change of a function or DAG."""
        self._known_changes: dict[str, object] = {}
        """The latest such token that each session has caught up with."""
        self._searched_at = -math.inf
        self._worker = ThreadPoolExecutor(1, "router")
        """Does what blocks, in order. The threads that receive must not."""
        self.member = member = Calls(contact, client, routing=self)
        self.renewals = client.renewals
        self._sessions = {contact.member_address: member}
        self._follow(member)
        if contact.follower is not None and contact.follower.greeting.is_stopping:
            self._worker.submit(self._review, member).result()

    def sessions(self) -> list[Calls]:
        """Return the member's session, and then the others."""
        return [*dict.fromkeys([self.member, *self._sessions.copy().values(), *self._ended])]

    def unfinished(self) -> list[Future[Any]]:
        """Return the futures of this client's calls that are not done, without delayed jobs."""
        with self._lock:  # or a call that changes its session may be missed
            return [future for each in self.sessions() for future in each.unfinished()]

    def close(self, *, ends_group: bool = False) -> None:
        """Close all sessions, after the calls that are changing their session."""
        self._worker.shutdown(wait=not self._is_in_callback())
        with self._lock:
            self._is_closed = True
        for each in reversed(self.sessions()):  # the member's connection may carry the store's messages
            each.close(ends_group=ends_group)
            each.connection.close()

    def _is_in_callback(self) -> bool:
        is_worker = threading.current_thread().name.startswith("router_")  # it ends futures, too
        return is_worker or any(each.connection.is_in_callback() for each in self.sessions())

    # --- new calls and requests ---

    def maker(self, name: str, options: Options) -> CallMaker:
        """Return the `CallMaker` for a call of a function or DAG. Raises as `primary`."""
        member = self.member
        if member.takes_all or not self._needs_primary(name, options):
            return member.maker
        return self.primary().maker

    def _needs_primary(self, name: str, options: Options) -> bool:
        return bool(self.member.contact.follows_sender or name in self._of_apps or needs_primary(options))

    def _is_plain(self, call: PendingCall) -> bool:
        return call.is_own and not self._needs_primary(header_of(call.header).name, call.options)

    def request(
        self, port: int, parts: list[bytes], what: str, timeout_s: float, *, attempts: int = 1
    ) -> list[bytes]:
        """Send a request to the member, or to its successor. See `Connection.request`."""
        while True:
            try:
                return self.member.connection.request(port, parts, what, timeout_s, attempts=attempts)
            except AbandonedError as error:
                if error.was_sent and attempts == 1:
                    raise

    # --- the primary ---

    def primary(self) -> Calls:
        """Return the session for jobs, idempotency keys, locks, limits, schedules and apps.

        The primary then knows the functions and DAGs of this client. Raises NotRunningError, TimedOutError.
        """
        member = self.member
        name = nesting.foreign_sender() if member.contact.follows_sender else PRIMARY
        if name == PRIMARY and not member.contact.joined:
            return member
        session = self._sessions.get(name)
        if (changes := self._changes) != self._known_changes.get(name) or session is None:
            with self.unless_primary_down():
                session = self._session(name)
                catch_up(session.connection, REQUEST_S)
            self._known_changes[name] = changes
        return session

    def _session(self, name: str, group_address: GroupAddress | None = None) -> Calls:
        """Return a session, and open it if necessary. Raises NotRunningError."""
        if (session := self._sessions.get(name)) is not None:
            return session
        member = self.member
        if not self._is_closed and member.contact.open_other is not None:
            contact = member.contact.open_other(member.contact, name, group_address)
            if not member.contact.follows_sender:  # a load balancer may have led to another member
                name = contact.member_address
            with self._lock:
                if name not in self._sessions and not self._is_closed:
                    self._sessions[name] = Calls(contact, self._client, routing=self, beside=member)
                    self._follow(self._sessions[name])
                session = self._sessions.get(name)
            if session is None or session.contact is not contact:
                contact.connection.close()
        if session is None:
            raise NotRunningError("the client is closed: connect again")
        return session

    def await_inputs(self, session: Calls, call: PendingCall) -> None:
        """Wait in this thread for the inputs that a call of the primary has at other members.

        The primary cannot accept the call before. If it waited in the background, later calls would take
        its idempotency key or its lock first, and a job would be lost with the program.
        """
        is_ordered = call.options.detached or call.options.key is not None or call.options.lock
        if not is_ordered or self._is_in_callback():
            return
        others = [each for each in self.sessions() if each is not session and each.contact.joined]
        for future in call.dependencies.futures.values():
            if any(future in each.table.unfinished for each in others):
                with contextlib.suppress(CancelledError):
                    future.exception()

    def would_wait(self, name: str, options: Options) -> bool:
        """Return whether making a call would wait for `primary`."""
        is_behind = not self.member.takes_all and self._changes != self._known_changes.get(PRIMARY)
        return is_behind and self._needs_primary(name, options)

    def unless_down(self) -> contextlib.AbstractContextManager[None]:
        """Return a context that fails at once while the group is known to be down."""
        contact = self.member.contact
        return unless_down(contact.connection.host, contact.follower.hosts if contact.follower else ())

    def unless_primary_down(self) -> contextlib.AbstractContextManager[None]:
        """Like `unless_down`, for the primary. Behind a relay it cannot be probed, so nothing is checked."""
        contact = self.member.contact
        if not contact.joined:
            return self.unless_down()
        if contact.connection.group_address.relay_port:
            return contextlib.nullcontext()
        return unless_down(contact.joined, title="primary")

    def on_catalog_changed(self) -> None:
        """Note that this client has changed a function or a DAG at its member."""
        self._changes = object()

    def on_apps_changed(self) -> None:
        """Make the client's member fetch changed apps from the primary now, instead of a little later."""
        if not self.member.takes_all:
            with contextlib.suppress(RaySchedError):
                catch_up(self.member.connection, REQUEST_S)

    # --- calls that change their session ---

    def pass_on(self, session: Calls, call: PendingCall, refusal: RaySchedError | None) -> bool:
        """Take a call that has not started from a session. Return False if it has to stay there.

        The `refusal` is a NotPrimaryError or a StoppingError. Without one, the client has left the session.
        """
        if refusal is None and session is self._sessions.get(PRIMARY) and not self._is_plain(call):
            return False
        if isinstance(refusal, NotPrimaryError) and not self._needs_primary("", call.options):
            self._of_apps.add(header_of(call.header).name)  # no option explains the refusal
        was_accepted = call.is_accepted
        session.table.withdraw(call, "defer")
        self._in_worker(partial(self._redirect, session, call, refusal, was_accepted=was_accepted))
        return True

    def _in_worker(self, function: Callable[[], None]) -> None:
        try:
            self._worker.submit(function)
        except RuntimeError:  # the client is closing, or the interpreter is exiting
            function()

    def _redirect(
        self, source: Calls, call: PendingCall, refusal: RaySchedError | None, *, was_accepted: bool
    ) -> None:
        holder = source
        try:
            if refusal is not None and self._is_plain(call):
                self._fail_over(source)
            target = self.member if self._is_plain(call) else self.primary()
            if call.cancel_buffer is not None and not call.future.has_ended():  # `cancel` decides first
                again = partial(self._redirect, source, call, refusal, was_accepted=was_accepted)
                source.connection.call_later(CANCEL_POLL_S, partial(self._in_worker, again))
            elif target is not source:
                if self._transfer(call, source, target):
                    holder = target
                    target.submitter.adopt(call)
            elif source.sender.is_left or isinstance(refusal, NotPrimaryError):
                raise refusal or NotRunningError(f"call {call.future.what}: no member of the group responds")
            else:  # there is no other member, and a draining one may still serve the call
                call.clear_in_header("may_move")
                source.sender.send_later(call, 0.0, is_new=was_accepted)
        except Exception as error:
            holder.table.fail(call, error)

    def _transfer(self, call: PendingCall, source: Calls, target: Calls) -> bool:
        """Move a call to another table. Return False if it was cancelled."""
        future = call.future
        with self._lock:
            if source.table.unfinished.pop(future, None) is None:
                return False
            target.table.unfinished[future] = call
            future.move(*target.futures.links)
        # A thread that waits for the result may be receiving from the source. The timer wakes it.
        future.add_done_callback(lambda _: source.connection.call_later(0.0, lambda: None))
        return True

    # --- failover ---

    def _follow(self, session: Calls) -> None:
        session.shutdown.of_client = lambda: [each.shutdown for each in self.sessions()]
        if (follower := session.contact.follower) is None:
            return

        def on_change() -> None:
            if follower.is_astray:  # at once, because another session may have that scheduler
                session.mute()
            self._in_worker(partial(self._review, session))

        follower.report_to(on_change)

    def _review(self, session: Calls) -> None:
        """Leave a session whose scheduler stops or is lost."""
        follower = session.contact.follower
        if follower is None or self._is_closed or not (follower.is_lost or follower.greeting.is_stopping):
            return
        if follower.is_astray:
            self._forget(session)
        self._fail_over(session)
        if session is self.member or not follower.is_lost:
            return
        if session is self._sessions.get(PRIMARY):  # its jobs survive it
            session.abandon(self._is_plain)
        else:
            self._forget(session)
            session.end(successor=self.member)

    def _forget(self, session: Calls) -> None:
        with self._lock:
            earlier = [each for each in self._ended if each.is_in_use]
            self._ended = [*dict.fromkeys([*earlier, session])]
            self._sessions = {name: each for name, each in self._sessions.items() if each is not session}

    def _fail_over(self, old: Calls) -> None:
        """If a session is the member, let that of another live scheduler take its place."""
        follower = old.contact.follower
        if (
            old is not self.member
            or follower is None
            or time.monotonic() < self._searched_at + SEARCH_PERIOD_S
        ):
            return
        for name, group_address in follower.other_members():
            with contextlib.suppress(RaySchedError):
                if (new := self._session(name, group_address)) is not old:
                    new.succeed(old, group_address)
                    self.member = new
                    old.sender.is_left = True
                    log.info("The client of %s has failed over to %s.", old.connection.host, group_address)
                    return
        self._searched_at = time.monotonic()

    # --- existing calls ---

    def holder_of(self, name: str, timeout_s: float) -> Calls:
        """Return the session whose scheduler has a call, by id or idempotency key. Raises as `primary`."""
        member, *others = self.sessions()
        if (others or not member.takes_all) and not program_of(name).endswith(DETACHED):
            for each in member, *others:
                if each.futures.own(name):
                    return each
            if member.channel.state_of(name, timeout_s):
                return member
        return self.primary()

    def holders_of(self, name: str, timeout_s: float) -> list[Calls]:
        """Return `holder_of` for a call. A program may have calls at each member. Raises as `primary`."""
        if not is_program(name):
            return [self.holder_of(name, timeout_s)]
        contact = self.member.contact
        holders = [self.member, self.primary()]
        if contact.follower is not None and not contact.connection.group_address.relay_port:
            others = contact.follower.greeting.membership.others
            for address in {*others} - {*resolve([contact.joined] if contact.joined else [])}:
                with contextlib.suppress(NotRunningError):  # its calls have ended with it
                    holders.append(self._session(address))
        return [*dict.fromkeys(holders)]
