"""A client's connection to a scheduler: sends requests, and receives their replies and the results of calls.

Each thread sends its own requests. A thread that waits for a result also receives, for all threads: that
saves a switch between threads for each call. While no thread waits, the connection's own thread receives.

`sockets.py` has the sockets. This module matches replies to requests, and runs timeouts and callbacks.

A connection can `move` to another address of its scheduler. `peers/follower.py` decides when.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import heapq
import itertools
import logging
import math
import os
import select
import struct
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from operator import attrgetter
from typing import Any, Final, NamedTuple

import zmq

from ray_sched.basics.locks import new_lock
from ray_sched.blobs.shared_memory import is_near
from ray_sched.client.mocked_clocks import real_monotonic
from ray_sched.client.transport.addresses import GroupAddress
from ray_sched.client.transport.deadlines import PRECISION_S, Deadlines
from ray_sched.client.transport.port_sockets import (
    take_messages,
)
from ray_sched.client.transport.sockets import Sockets
from ray_sched.errors import BadMessageError, NotRunningError, RaySchedError, TimedOutError
from ray_sched.wire.authentication import ALL_USERS, Users
from ray_sched.wire.codec import ACCEPTED, OK, WORKING, refusal
from ray_sched.wire.curve import Keys
from ray_sched.wire.local_channels import LocalChannel
from ray_sched.wire.ports import FUNCTION_CALL, SCHEDULER, tcp
from ray_sched.wire.readiness import READABLE, Socket, has_epoll, has_message
from ray_sched.wire.sizes import MAX_CONTROL_BYTES, Limit

log = logging.getLogger(__name__)

READ_ATTEMPTS: Final = 3
"""How often a request that only reads may be sent."""
IDLE_S: Final = 0.5
"""The longest sleep of the connection's own thread. It need not be woken for timeouts that are due later."""
STANDBY_SLEEP_S: Final = 0.05
"""The shortest sleep of the connection's own thread while another thread receives."""
RESEND_S: Final = 0.01
"""Interval between attempts to send requests while there is no connection."""

OnReply = Callable[["list[bytes] | RaySchedError"], None]
"""Is called with the parts of a reply, or with the reason why there is none."""
_Callback = tuple[Callable[..., None], tuple[Any, ...]]
"""A function, and its arguments."""
_NO_WAIT: Final = (False,)
"""The argument in `taken += map(lock.acquire, _NO_WAIT)`, which takes a lock and records that in one step.

With an ordinary `lock.acquire(False)`, Ctrl-C could arrive before the result is stored.
"""
_on_reply_of: Final = attrgetter("on_reply")


def primary_is_down(host: str) -> str:
    return (
        f"The primary, {host}, is not responding. Only the primary handles jobs, idempotency keys, locks, "
        "limits, schedules and apps"
    )


class MovedError(TimedOutError):
    """The connection has moved to another scheduler before a request had its reply."""

    was_sent = True
    """If False, no scheduler has got the request."""
    is_same_scheduler = False
    """If True, only the address has changed."""


class AbandonedError(MovedError):
    """The client has given up a lost scheduler before a request had its reply."""


@dataclass(slots=True)
class _Request:
    """A request without a reply."""

    on_reply: OnReply
    port: int
    what: str
    timeout_s: float
    deadline: float


class _Subscriber(NamedTuple):
    on_message: Callable[[str, bytes], None]
    on_failure: Callable[[str], None]
    on_moved: Callable[[], None]


class _CallbackState(threading.local):
    is_in_callback = False


class Connection:
    """A connection to a scheduler. Thread-safe.

    Callbacks run in the thread that receives, and must not block.
    """

    def __init__(
        self,
        host: str,
        local_ip: str,
        keys: Keys | None = None,
        relay_port: int = 0,
        *,
        name: str = "",
        users: Users = ALL_USERS,
        to_primary: bool = False,
    ) -> None:
        """Receive results at `local_ip`, or through the relay at `relay_port`.

        Raises ConfigError if `local_ip` is not an address of this machine, and NotRunningError if `host` is
        not an address.
        """
        self.group_address = GroupAddress(host, relay_port)
        """Where the connection leads now."""
        self.host = name or str(self.group_address)
        """The group's host, as `connect` takes it. It stays the same if the connection moves."""
        self._keeps_scheduler = False
        """Whether the move in progress changes only the address."""
        self._successor: Connection | None = None
        self.timeouts = 0
        """How many requests have timed out."""
        self._limits: dict[int, Limit] = {}
        """The size limits of the scheduler's ports."""
        self._safe_bytes = sys.maxsize
        """A request of this size is within all hard limits."""
        self.local_ip = local_ip
        self._subscribers: list[_Subscriber] = []
        self.keys = keys
        self.users = ALL_USERS if relay_port else users
        """The Unix users who may connect to this client's ports."""
        self._sockets = Sockets(self.group_address, local_ip, keys, self.users, to_primary=to_primary)
        self._link = self._sockets.link
        self._ports = self._sockets.ports
        self._readiness = self._sockets.readiness
        self._wake = self._sockets.waker
        self._lock = new_lock()
        """Guards the sockets, the requests and the timers. No callback runs while it is held."""
        self._requests: dict[int, _Request] = {}
        self._numbers = itertools.count(1)
        self._timers: list[tuple[float, int, Callable[[], None]]] = []
        """A heap of (time, number, function to call)."""
        self._after_move: list[Callable[[], None]] = []
        """Callbacks that come before those of all further messages."""
        self._deadlines = Deadlines(self._requests)
        """Timeouts may be up to `IDLE_S` late."""
        self._checks_deadlines_at = 0.0
        self._next_due = self._sleeps_until = math.inf
        """When a timer or an unsent request is due, and until when the connection's own thread sleeps."""
        self.is_closed = False
        self._results_read: deque[list[bytes]] = deque()
        """Messages that the subscribers have not got yet."""
        self._delivering = new_lock()
        self._thread_state = _CallbackState()
        self._pid = os.getpid()
        self._reader_lock = new_lock()
        """Held by a thread that receives while it waits. Then the connection's own thread does not receive.
        """
        self._own_epoll: select.epoll | None = None
        """Wakes the connection's own thread when `_readiness` has something, unless another thread receives.
        Without `epoll`, only the own thread receives."""
        self._epoll_fd = self._readiness.fileno()
        if has_epoll():
            self._own_epoll = select.epoll()
            self._own_epoll.register(self._epoll_fd, READABLE)
        self._thread = threading.Thread(target=self._run, name=f"connection-{host}", daemon=True)
        self._thread.start()

    @property
    def reply_to(self) -> str:
        """The address to which results are sent. Through a relay, it is known after the first reply."""
        return self._sockets.address if self._link is None else self._link.addresses[0]

    @property
    def to_primary(self) -> bool:
        """Whether this connection leads to the primary, directly or through the relay of any member."""
        return self._sockets.to_primary

    @to_primary.setter
    def to_primary(self, value: bool) -> None:
        self._sockets.to_primary = value

    def address_of(self, port: int) -> str:
        """Return the address to which requests for a port of the scheduler are sent."""
        return tcp(self.group_address.host, self.group_address.relay_port or port)

    @property
    def is_near(self) -> bool:
        """Whether the scheduler runs on this machine, for this user."""
        return self._link is None and self.keys is None and is_near(self.address_of(FUNCTION_CALL))

    @property
    def heard_at(self) -> float:
        """When the scheduler has last replied, on the monotonic clock."""
        return self._deadlines.heard_at

    @property
    def oldest_request(self) -> int:
        """The number of the oldest request without a reply; 0 if there is none."""
        with self._lock:
            return next(iter(self._requests), 0)

    # --- sending ---

    def set_limit(self, max_message_bytes: int) -> None:
        """Refuse the requests for which a scheduler with this setting would close the connection.

        They would get no reply, and a job would be sent again for ever.
        """
        large, small = Limit(max_message_bytes, "scheduler.max_message_bytes"), Limit(MAX_CONTROL_BYTES)
        self._limits = {port.number: small if port.is_small else large for port in SCHEDULER}
        self._safe_bytes = min(large.hard_bytes, small.hard_bytes)

    def send_request(
        self,
        port: int,
        parts: list[bytes],
        what: str,
        timeout_s: float,
        on_reply: OnReply,
        since: float | None = None,
    ) -> None:
        """Send a request without waiting for its reply. `what` names it in errors.

        After `timeout_s` seconds of silence (see `deadlines.py`), `on_reply` gets TimedOutError. The
        scheduler may have carried out the request. The time counts from `since`, by default from now.

        Raises NotRunningError if the connection is closed, or if `host` is not an address.
        """
        if os.getpid() != self._pid:
            raise NotRunningError(f"{what}: a client does not work after a fork: connect in the new process")
        deadline = (time.monotonic() if since is None else since) + timeout_s
        with self._lock:
            if self.is_closed:
                raise NotRunningError(f"{what}: the client is closed: connect again")
            number = next(self._numbers)
            self._requests[number] = _Request(on_reply, port, what, timeout_s, deadline)
            if len(parts[0]) > self._safe_bytes and self._is_oversized(port, len(parts[0])):
                refuse: Callable[[], None] = partial(self._refuse, number, len(parts[0]))
                heapq.heappush(self._timers, (0.0, number, refuse))
                self._next_due = 0.0
                self._wake.wake()
                return
            frames = [number.to_bytes(8, "little"), b"", *parts]
            to = self._ports.get(port) or self._sockets.connect(self.group_address, port)
            if to.unsent or not to.send(frames):  # it must not overtake the unsent ones
                to.unsent[number] = frames
                self._next_due = 0.0
            elif timeout_s >= IDLE_S and not to.has_reply():  # the receiver wakes in time by itself
                return
            to.check()
            self._wake.wake()

    def _is_oversized(self, port: int, size: int) -> bool:
        return port in self._limits and size > self._limits[port].hard_bytes

    def _refuse(self, number: int, size: int) -> None:
        """Give an oversized request the reply that the scheduler gives to a slightly oversized one."""
        with self._lock:
            request = self._requests.pop(number, None)
        if request is not None:
            reply = refusal(self._limits[request.port].exceeded(size))
            self._run_callback(request.on_reply, [reply.body, reply.reason.encode()])

    def request(
        self, port: int, parts: list[bytes], what: str, timeout_s: float, *, attempts: int = 1
    ) -> list[bytes]:
        """Send a request, wait for its reply, and return the reply's parts.

        A request that only reads may be sent several times within `timeout_s`, since messages can be lost.
        Raises TimedOutError, NotRunningError: see `send_request`.
        """
        while True:
            try:
                return self._request(port, parts, what, timeout_s, attempts)
            except AbandonedError:
                raise
            except MovedError as error:
                if error.was_sent and attempts == 1:
                    raise TimedOutError(str(error)) from None

    def _request(
        self, port: int, parts: list[bytes], what: str, timeout_s: float, attempts: int
    ) -> list[bytes]:
        replied: concurrent.futures.Future[list[bytes]] = concurrent.futures.Future()

        def on_reply(reply: list[bytes] | RaySchedError) -> None:
            if replied.done():
                return
            if isinstance(reply, RaySchedError):
                replied.set_exception(reply)
            else:
                replied.set_result(reply)

        def on_early_reply(reply: list[bytes] | RaySchedError) -> None:
            if type(reply) is not TimedOutError:  # the scheduler may be working on a later attempt
                on_reply(reply)

        since = time.monotonic()
        for _ in range(attempts - 1):
            self.send_request(port, parts, what, timeout_s, on_early_reply, since)
            if self.wait_for_reply(replied, timeout_s / attempts):
                return replied.result()
        self.send_request(port, parts, what, timeout_s, on_reply, since)
        self.wait_for_reply(replied, math.inf)
        return replied.result()

    def wait_for_reply(self, replied: concurrent.futures.Future[list[bytes]], timeout_s: float) -> bool:
        """Wait for a future that a reply ends, even in a callback. Return whether it is done in time."""
        if not self.is_in_callback():
            return bool(concurrent.futures.wait([replied], None if timeout_s == math.inf else timeout_s).done)
        until = time.monotonic() + timeout_s
        while not replied.done() and (now := time.monotonic()) < until:  # no other thread receives
            self._receive(min(until - now, STANDBY_SLEEP_S))
        return replied.done()

    def receive_from_store(self, on_answer: Callable[[bytes, bytes], None]) -> tuple[str, str]:
        """Receive the store's answers through the relay: see `Link.on_store_answer`.

        Returns two reply addresses: one for values, and one for answers of the routing tier.
        """
        assert self._link is not None
        self._link.on_store_answer = on_answer
        _, values, routing = self._link.addresses
        return values, routing

    def send_to_store(self, address: str, message: bytes) -> bool:
        """Send a message to a server of the store through the relay. Return False without a connection."""
        assert self._link is not None
        with self._lock:
            if self.is_closed or not self._link.send(address.encode(), [message]):
                return False
            self._readiness.check(self._link.socket)
            if has_message(self._link.socket):
                self._wake.wake()
        return True

    def call_later(self, delay_s: float, function: Callable[[], None]) -> None:
        """Call a function after this time, unless the connection is closed before and has no successor."""
        due = time.monotonic() + delay_s
        with self._lock:
            if not self.is_closed:
                heapq.heappush(self._timers, (due, next(self._numbers), function))
                self._next_due = min(self._next_due, due)
                self._wake.wake()
                return
        if self._successor is not None:
            self._successor.call_later(delay_s, function)

    # --- receiving ---

    def subscribe(
        self,
        on_message: Callable[[str, bytes], None],
        on_failure: Callable[[str], None] = lambda reason: None,
        on_moved: Callable[[], None] = lambda: None,
    ) -> None:
        """Call `on_message` with the two parts of each further message to `reply_to`.

        `on_failure` is called if an error closes the connection, and `on_moved` after a `move`.
        """
        with self._lock:
            # Not earlier: until `admit_only`, anybody could send a reply to the greeting there.
            if self._link is None and not self._subscribers and not self.is_closed:
                self._readiness.add(self._sockets.results)
                self._wake.wake()
            self._subscribers.append(_Subscriber(on_message, on_failure, on_moved))

    def is_in_callback(self) -> bool:
        """Return whether this thread runs a callback. It can make requests, but must not wait for results."""
        return self._thread_state.is_in_callback

    def receive_until(self, is_done: Callable[[], bool], timeout_s: float | None) -> None:
        """Receive until `is_done()`, or until the time is over. Return at once if another thread receives."""
        if self._thread_state.is_in_callback:
            raise RaySchedError(
                "a callback of a future must not wait for another future, because its thread receives the "
                "results: add a callback to the other one, too, or wait in a thread of your own"
            )
        own_epoll = self._own_epoll
        if self.is_closed or own_epoll is None:
            return
        taken: list[bool] = []
        try:
            taken += map(self._reader_lock.acquire, _NO_WAIT)
            if not taken[0]:
                return
            own_epoll.modify(self._epoll_fd, 0)
            until = math.inf if timeout_s is None else real_monotonic() + timeout_s
            while not is_done() and not self.is_closed and (left_s := until - real_monotonic()) > 0:
                self._receive(left_s)
        except (OSError, ValueError, zmq.ZMQError):  # another thread may have closed the sockets
            if not self.is_closed:
                raise
        finally:
            if True in taken:
                try:
                    self._reader_lock.release()
                finally:
                    self._let_thread_receive(own_epoll)

    @contextlib.contextmanager
    def received_by(self, loop: asyncio.AbstractEventLoop) -> Iterator[None]:
        """Let this thread's event loop receive within the block. That saves a thread switch per result."""
        assert self._own_epoll is not None
        timer: asyncio.TimerHandle

        def receive() -> None:
            nonlocal timer
            self._receive(0)
            now = time.monotonic()
            due = now if self._readiness.unread else min(self._next_due, now + IDLE_S)
            if not now < timer.when() <= due:
                timer.cancel()
                timer = loop.call_at(due, receive)

        timer = loop.call_later(0, receive)
        try:
            with self._reader_lock:
                self._own_epoll.modify(self._epoll_fd, 0)
                loop.add_reader(self._epoll_fd, receive)
                yield
        finally:
            timer.cancel()
            loop.remove_reader(self._epoll_fd)
            self._let_thread_receive(self._own_epoll)

    def _let_thread_receive(self, own_epoll: select.epoll) -> None:
        try:
            own_epoll.modify(self._epoll_fd, READABLE)
            if self._readiness.unread or self._next_due < self._sleeps_until:
                self._wake.wake()
        except (OSError, ValueError):
            return  # the connection was closed

    def _run(self) -> None:
        """The connection's own thread."""
        try:
            while not self.is_closed:
                now = time.monotonic()
                self._sleeps_until = min(now + IDLE_S, self._next_due)
                if self._own_epoll is None:
                    self._receive(IDLE_S)
                    continue
                shortest_s = STANDBY_SLEEP_S if self._reader_lock.locked() else 0.0
                self._own_epoll.poll(
                    max(shortest_s, 0.0 if self._readiness.unread else self._sleeps_until - now)
                )
                if not self._reader_lock.locked():
                    self._receive(0)
                    if self._reader_lock.locked():  # by a thread that may wait for what was received just now
                        self._wake.wake()
        except Exception as error:
            log.exception("a client's connection failed, and with it all of its requests")
            self.is_closed = True
            for subscriber in self._subscribers:
                self._run_callback(subscriber.on_failure, f"the client's connection has failed: {error!r}")
        finally:
            self._end()

    def _receive(self, wait_s: float) -> None:
        """Wait for messages and timers for this time at most, and handle them."""
        polled = self._readiness.poll(max(0.0, min(wait_s, IDLE_S, self._next_due - time.monotonic())))
        due: deque[_Callback] = deque()
        state = self._thread_state
        is_nested = state.is_in_callback
        try:
            with self._lock:
                now = time.monotonic()
                for socket in self._readiness.take(polled)[0]:
                    for message in (
                        self._sockets.local.take(socket)
                        if type(socket) is LocalChannel
                        else self._take(socket)
                    ):
                        if len(message) == 2:  # a kind and a body; replies have more parts
                            self._results_read.append(message)
                        else:
                            due += self._replies_in(message, now)
                if now >= self._next_due or now >= self._checks_deadlines_at:
                    self._add_due(due, now)
                while self._after_move:
                    due.appendleft((self._after_move.pop(), ()))
            state.is_in_callback = True
            while due:
                callback, arguments = due[0]
                try:
                    callback(*arguments)
                except BaseException as error:
                    self._on_failed_callback(error)
                due.popleft()
            if not is_nested:  # a callback that waits for a reply gets no results
                self._deliver_results()
        except BaseException:
            self._go_on_later(due)
            raise
        finally:
            state.is_in_callback = is_nested

    def _go_on_later(self, due: Iterable[_Callback]) -> None:
        """Let the connection's own thread do what Ctrl-C has interrupted. One callback may run again."""
        with self._lock:
            self._readiness.check_all()
        self.call_later(0.0, lambda: None)  # this wakes that thread, which then looks at all timers
        for callback, arguments in due:
            self.call_later(0.0, partial(callback, *arguments))

    def _take(self, socket: Socket) -> list[list[bytes]]:
        messages = take_messages(socket, self._readiness)
        if self._link is None or not messages:
            return messages
        self._readiness.check(self._link.socket)  # it may send something
        messages = self._link.take(messages)
        if self._link.has_moved:
            self._link.has_moved = False
            self._leave_requests()
        return messages

    def _deliver_results(self) -> None:
        """Pass the results to the subscribers, in order. Only one thread at a time does so."""
        results = self._results_read
        while results:
            taken: list[bool] = []
            try:
                taken += map(self._delivering.acquire, _NO_WAIT)
                if not taken[0]:
                    return
                while results:
                    kind, body = results.popleft()
                    for on_message, _, _ in self._subscribers:
                        try:
                            on_message(kind.decode(errors="replace"), body)
                        except BaseException as error:
                            self._on_failed_callback(error)
            finally:
                if True in taken:
                    self._delivering.release()

    def _replies_in(self, message: list[bytes], now: float) -> Iterable[_Callback]:
        """Return an iterator over the callbacks of the requests that a message answers, with their replies.

        Each request is removed from the pending ones only when the iterator reaches it.
        """
        if message[0] == WORKING:
            self._deadlines.on_heard(0, now)
            return ()
        # An ACCEPTED message is the reply to all requests whose numbers it lists.
        raw, parts = (message[-1], [OK.body]) if message[0] == ACCEPTED else (message[0], message[2:])
        reply = parts if len(parts) in (1, 2) else BadMessageError(f"invalid reply of {len(parts)} parts")
        numbers = struct.unpack_from(f"<{len(raw) // len(ACCEPTED)}Q", raw)
        if numbers:
            self._deadlines.on_heard(numbers[0], now)
        requests = filter(None, map(self._requests.pop, numbers, itertools.repeat(None)))
        return zip(map(_on_reply_of, requests), itertools.repeat((reply,)))

    def _add_due(self, due: deque[_Callback], now: float) -> None:
        """Send what waits for a connection, and add the callbacks of the due timers and timeouts."""
        self._next_due = now + RESEND_S if self._sockets.send_unsent(self.group_address) else math.inf
        while self._timers and self._timers[0][0] <= now:
            due.append((self._timers[0][2], ()))
            heapq.heappop(self._timers)
        if self._timers:
            self._next_due = min(self._next_due, self._timers[0][0])
        # While messages are unread, the replies may be among them: this process was busy, not the scheduler.
        if now >= self._checks_deadlines_at and not self._readiness.unread:
            self._checks_deadlines_at = now + PRECISION_S
            due += [(self._time_out, (number,)) for number in self._deadlines.take_expired(now)]

    def _run_callback(self, callback: Callable[..., None], *args: object) -> None:
        try:
            callback(*args)
        except BaseException as error:
            self._on_failed_callback(error)

    def _on_failed_callback(self, error: BaseException) -> None:
        """Log an error, so that other messages are not affected. A program's own thread gets Ctrl-C."""
        if not isinstance(error, Exception) and threading.current_thread() is not self._thread:
            raise error
        log.error("a client's callback failed", exc_info=error)

    def _time_out(self, number: int) -> None:
        with self._lock:
            request = self._requests.pop(number, None)
            if request is None:
                return
            if (port := self._ports.get(request.port)) is not None and number in port.unsent:
                if self._link is not None and self._link.is_open:  # many others are being sent before it
                    self._requests[number] = request
                    request.deadline = time.monotonic() + request.timeout_s
                    return
                del port.unsent[number]
            self.timeouts += 1
        hint = f" {primary_is_down(self.host)}" if self.to_primary else ""
        request.on_reply(
            TimedOutError(
                f"{request.what}: no reply from {self.address_of(request.port)} within "
                f"{request.timeout_s:g} s: is the scheduler running (`ray-sched up`), and reachable from "
                f"here?{hint}"
            )
        )

    def fail_requests(self, error: RaySchedError) -> None:
        """End all requests without a reply with an error. The connection stays usable."""
        with self._lock:
            requests = [*self._requests.values()]
            self._requests.clear()
            for port in self._ports.values():
                port.unsent.clear()
            self._after_move += [partial(self._run_callback, each.on_reply, error) for each in requests]
            self._wake.wake()

    # --- moving ---

    def other(self, group_address: GroupAddress, name: str = "", *, to_primary: bool = False) -> Connection:
        """Return a new connection like this one. Raises as the constructor does."""
        return Connection(
            group_address.host,
            self.local_ip,
            self.keys,
            group_address.relay_port,
            name=name or self.host,
            users=self.users,
            to_primary=to_primary,
        )

    def move(self, group_address: GroupAddress, *, is_same_scheduler: bool = False) -> None:
        """Send all further requests to another address, which has a relay if the present one has.

        The subscribers' `on_moved` is called, and then each request without a reply gets MovedError. No
        request is sent again by itself. Through a relay, that happens when the new relay has answered.
        """
        with self._lock:
            if self.is_closed:
                return
            self.group_address = group_address
            self._keeps_scheduler = is_same_scheduler
            if self._link is None:
                self._leave_requests()
            else:
                self._link.move(*group_address)
                self._readiness.check(self._link.socket)
            self._wake.wake()

    def abandon(self) -> None:
        """End each request without a reply with AbandonedError. None of them is sent afterwards."""
        with self._lock:
            if not self.is_closed:
                if self._link is not None:
                    self._link.move(*self.group_address)  # this drops what the relay has not confirmed
                self._leave_requests(AbandonedError)
                self._wake.wake()

    def _leave_requests(self, kind: type[MovedError] = MovedError) -> None:
        """Close the ports, and let the thread that receives end their requests. The lock must be held."""
        unsent = {number for port in self._ports.values() for number in port.unsent}
        requests = self._requests.copy()
        self._requests.clear()
        while self._ports:
            self._ports.popitem()[1].close()

        is_same_scheduler, self._keeps_scheduler = self._keeps_scheduler, False
        hint = f". {primary_is_down(self.host)}" if self.to_primary and kind is AbandonedError else ""

        def end_requests() -> None:
            for subscriber in self._subscribers if kind is MovedError else ():
                self._run_callback(subscriber.on_moved)
            for number, request in requests.items():
                error = kind(
                    f"{request.what}: the scheduler failed before it replied, and may have executed the "
                    f"request; the client has failed over{hint}"
                )
                error.was_sent = number not in unsent
                error.is_same_scheduler = is_same_scheduler and kind is MovedError
                self._run_callback(request.on_reply, error)

        self._after_move.append(end_requests)

    # --- opening and closing ---

    def admit_only(self, users: Users) -> None:
        """Receive results at a new port that admits only these users. Call this once, before any call."""
        with self._lock:
            if self._link is None and users != self.users:
                self.users = users
                self._sockets.listen_again(users, is_watched=bool(self._subscribers))

    def close(self, timeout_s: float = 5.0) -> None:
        """End all requests without a reply with NotRunningError. Can be called again."""
        with self._lock:
            if not self.is_closed:
                self.is_closed = True
                self._wake.wake()
        if threading.current_thread() is not self._thread:
            self._thread.join(timeout_s)

    def close_for(self, successor: Connection) -> None:
        """Close the connection. Another one runs its timers, also those that are added later."""
        with self._lock:
            if self.is_closed:
                return
            self._successor = successor
            timers, self._timers = self._timers, []
            self.is_closed = True
            self._wake.wake()
        for due, _, function in timers:
            successor.call_later(due - time.monotonic(), function)

    def _end(self) -> None:
        with self._lock:
            self.is_closed = True
            requests = self._requests.copy()
            self._requests.clear()
            self._timers.clear()
            if self._own_epoll is not None:
                self._own_epoll.close()
            self._sockets.close()
        for end_requests in self._after_move:
            end_requests()
        for request in requests.values():
            self._run_callback(request.on_reply, NotRunningError(f"{request.what}: the client was closed"))
