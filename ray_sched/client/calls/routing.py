"""Chooses the member for each call, if several groups form one system.

Plain calls go to the client's own member. The primary gets jobs, calls with an idempotency key, a lock or a
limit, and the calls of apps. A client learns that a function belongs to an app from its member's refusal.

On a shared executor, the scheduler that has sent the running call takes the primary's place, for all calls.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable
from concurrent.futures import CancelledError, ThreadPoolExecutor
from typing import Any, Final, cast

from ray_sched.client.calls.call_maker import CallMaker
from ray_sched.client.calls.owner import Calls
from ray_sched.client.calls.pending_call import PendingCall
from ray_sched.client.future import Future
from ray_sched.client.options import DEFAULTS, Options
from ray_sched.client.peers.contact import Contact
from ray_sched.client.peers.greeting import catch_up
from ray_sched.client.transport.port_probe import unless_down
from ray_sched.client.transport.routes import resolve
from ray_sched.core.calls.call import header_of
from ray_sched.core.calls.programs import DETACHED, is_program, program_of
from ray_sched.errors import NotRunningError, RaySchedError
from ray_sched.runtime import nesting

REQUEST_S: Final = 5.0
"""The timeout of a request for a member's state."""


class RoutedCalls(Calls):
    """The `Calls` for one scheduler, with a `router` that finds those for the others.

    `member` is the one for the client's own member, if this is for another. For `settings` see `Calls`.
    """

    def __init__(self, contact: Contact, member: RoutedCalls | None = None, **settings: Any) -> None:
        self.router = Router(
            self,
            contact,
            lambda other: RoutedCalls(other, self, **settings | {"program": self.program}),
            member,
        )
        super().__init__(
            contact,
            beside=member,
            on_not_primary=self.router.on_not_primary,
            await_inputs=self.router.await_inputs,
            **settings,
        )
        if member is None:
            self.router.start()

    def unfinished(self) -> list[Future[Any]]:
        """Return the futures of this client's calls that are not done, without delayed jobs."""
        calls = [item for each in self.router.opened() for item in each.table.unfinished.copy().items()]
        return [future for future, call in calls if not call.options.is_delayed]

    def close(self, *, ends_group: bool = False) -> None:
        self.router.close()
        super().close(ends_group=ends_group)


class Router:
    """Finds the `Calls` for a call or a request. Thread-safe.

    With a single scheduler it is inactive, and costs a call nothing. When it becomes active, it takes the
    place of `own.maker`, whose methods it has.

    Args:
        own: The `Calls` of `contact`.
        open_calls: Returns a new `Calls` for another scheduler.
        member: The `Calls` of the client's own member, if `own` is for another scheduler.
    """

    def __init__(
        self, own: Calls, contact: Contact, open_calls: Callable[[Contact], Calls], member: RoutedCalls | None
    ) -> None:
        self._own = own
        self._contact = contact
        self._open_calls = open_calls
        self._member = member
        self._is_active = False
        self._of_apps: set[str] = set()
        """The functions and DAGs whose calls the member has refused."""
        self._others: dict[str, Calls] = {}
        """The `Calls` for the primary, at "", and for other schedulers, by host."""
        self._opening = threading.Lock()
        self._changes = object()
        """A token of this client's latest change of a function or DAG."""
        self._known_changes: dict[str, object] = {}
        """The latest such token that each of the others has caught up with."""
        self._redirecting = ThreadPoolExecutor(1, "primary")

    def start(self) -> None:
        """Become active if there are several schedulers, now or at a later greeting."""
        if self._contact.follower is not None:
            self._contact.follower.on_greeting = self.start
        if self._contact.primary or self._contact.follows_sender:
            self._activate()

    def _activate(self) -> None:
        if not self._is_active:
            self._is_active = True
            self._own.maker = cast(CallMaker, self)
            self._own.needs.repeat()  # the primary has not heard which store keys the jobs need

    def close(self) -> None:
        """Close the `Calls` of the other schedulers, after the redirects that are in progress."""
        self._redirecting.shutdown(wait=not self._contact.connection.is_in_callback())
        for other in self.opened()[1:]:
            other.close()
            other.connection.close()

    # --- the methods of a `CallMaker`; they also raise what `primary` does ---

    def _needs_primary(self, name: str, options: Options) -> bool:
        is_durable = options.detached or options.is_delayed or options.key is not None
        is_limited = options.lock or options.limit
        return bool(self._contact.follows_sender or name in self._of_apps or is_durable or is_limited)

    def _maker(self, name: str, options: Options) -> CallMaker:
        return (self.primary() if self._needs_primary(name, options) else self._own).own_maker

    def call_function(self, name: str, *args: Any, options: Options = DEFAULTS, **keywords: Any) -> Any:
        return self._maker(name, options).call_function(name, *args, options=options, **keywords)

    def call_many(self, name: str, *args: Any, options: Options, **keywords: Any) -> Any:
        return self._maker(name, options).call_many(name, *args, options=options, **keywords)

    def block_maker(self, name: str, *args: Any, options: Options, **keywords: Any) -> Any:
        return self._maker(name, options).block_maker(name, *args, options=options, **keywords)

    def call_dag(self, name: str, *args: Any, options: Options = DEFAULTS, **keywords: Any) -> Any:
        return self._maker(name, options).call_dag(name, *args, options=options, **keywords)

    def send(self, message: Any, *args: Any, options: Options = DEFAULTS, **keywords: Any) -> Any:
        return self._maker(message.name, options).send(message, *args, options=options, **keywords)

    def offer_job(self, *args: Any) -> Any:
        return self.primary().own_maker.offer_job(*args)

    # --- the primary ---

    def primary(self) -> Calls:
        """Return the `Calls` for jobs, idempotency keys, locks, limits, schedules and apps. It may be `own`.

        The primary then knows the functions and DAGs of this client. Raises NotRunningError, TimedOutError.
        """
        sender = nesting.foreign_sender() if self._contact.follows_sender else ""
        if not self._is_active or (self._contact.follows_sender and not sender):
            return self._own
        if (changes := self._changes) != self._known_changes.get(sender):
            with self.unless_primary_down():
                # The request is made without the lock, which a callback may need.
                catch_up(self._other(sender).connection, REQUEST_S)
            self._known_changes[sender] = changes
        return self._others[sender]

    def _other(self, sender: str) -> Calls:
        with self._opening:
            if sender not in self._others:
                if self._contact.connection.is_closed or self._contact.open_other is None:
                    raise NotRunningError("the client is closed: connect again")
                self._others[sender] = self._open_calls(self._contact.open_other(self._contact, sender))
            return self._others[sender]

    def await_inputs(self, call: PendingCall) -> None:
        """Wait in this thread for the inputs that a call of the primary has at the client's own member.

        The primary cannot accept the call before. If it waited in the background, later calls would take
        its idempotency key or its lock first, and a job would be lost with the program.
        """
        member = self._member
        if member is None or not member.router._contact.is_joined or member.connection.is_in_callback():
            return
        is_ordered = call.options.detached or call.options.key is not None or call.options.lock
        if is_ordered and not self._contact.connection.is_in_callback():
            for future in call.dependencies.futures.values():
                if future in member.table.unfinished:
                    with contextlib.suppress(CancelledError):
                        future.exception()

    def would_wait(self, name: str, options: Options) -> bool:
        """Return whether making a call would wait for `primary`."""
        is_behind = self._is_active and self._changes != self._known_changes.get("")
        return is_behind and self._needs_primary(name, options)

    def unless_down(self) -> contextlib.AbstractContextManager[None]:
        """Return a context that fails at once while the group is known to be down."""
        follower = self._contact.follower
        return unless_down(self._contact.connection.host, follower.hosts if follower else ())

    def unless_primary_down(self) -> contextlib.AbstractContextManager[None]:
        """Return such a context for the primary. Behind a relay, it cannot be probed."""
        if not self._contact.primary:
            return self.unless_down()
        if self._contact.connection.route.relay_port:
            return contextlib.nullcontext()
        return unless_down(self._contact.primary, title="primary")

    def on_catalog_changed(self) -> None:
        """Note that this client has changed a function or a DAG at its member."""
        self._changes = object()

    def on_apps_changed(self) -> None:
        """Let the member learn what this client has changed at the primary. It does so soon in any case."""
        if self._is_active:
            with contextlib.suppress(RaySchedError):
                catch_up(self._contact.connection, REQUEST_S)

    def on_not_primary(self, call: PendingCall) -> None:
        """Redirect a call that the member has refused, because only the primary takes it."""
        self._own.table.withdraw(call, "defer")
        self._activate()
        if not self._needs_primary("", call.options):  # no option explains the refusal
            self._of_apps.add(header_of(call.header).name)
        try:
            self._redirecting.submit(self._redirect, call)  # it blocks, and this thread receives
        except RuntimeError:  # the interpreter is exiting
            self._redirect(call)

    def _redirect(self, call: PendingCall) -> None:
        holder = self._own
        future = call.future
        try:
            primary = self.primary()
            # Add before removing, so that `close` and `cancel` always find the call.
            primary.table.unfinished[future] = call
            holder = primary
            if self._own.table.unfinished.pop(future, None) is None:  # it was cancelled
                del primary.table.unfinished[future]
                return
            # A thread that waits for the result may be receiving from the member. The timer wakes it.
            future.add_done_callback(lambda _: self._contact.connection.call_later(0.0, lambda: None))
            primary.submitter.adopt(call)
        except Exception as error:
            holder.table.fail(call, error)

    # --- existing calls ---

    def holder_of(self, name: str, timeout_s: float) -> Calls:
        """Return the `Calls` whose scheduler has a call, by id or idempotency key. Raises as `primary`."""
        if not self._is_active:
            return self._own
        may_be_plain = not program_of(name).endswith(DETACHED)
        is_here = may_be_plain and (self._own.finder.own(name) or self._own.channel.state_of(name, timeout_s))
        return self._own if is_here else self.primary()

    def holders_of(self, name: str, timeout_s: float) -> list[Calls]:
        """Return `holder_of` for a call. A program may have calls at each member. Raises as `primary`."""
        if not self._is_active or not is_program(name):
            return [self.holder_of(name, timeout_s)]
        holders = [self._own]
        follower = self._contact.follower
        if self._contact.is_joined or self._contact.follows_sender:
            holders.append(self.primary())
        if follower is not None and not self._contact.connection.route.relay_port:
            member = follower.greeting.membership
            for address in {*member.others} - {*resolve([member.primary] if member.primary else [])}:
                with contextlib.suppress(NotRunningError):  # its calls have ended with it
                    holders.append(self._other(address))
        return holders

    def opened(self) -> list[Calls]:
        """Return the client's own `Calls`, and then those of other schedulers that are open."""
        return [self._own, *self._others.copy().values()]
