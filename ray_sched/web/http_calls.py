"""Calls of functions and DAGs for HTTP requests.

Arguments and results stay bytes here. Executors convert them from and to JSON, so that nothing is unpickled.
This process remembers a call only while a request waits for it. The Ingress has its state, and the key-value
store has the result of a call that nobody waits for.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

from starlette.responses import Response
from starlette.types import Receive

from ray_sched.blobs.shared_files import LARGE_BYTES, Content
from ray_sched.client.calls.routing import Router
from ray_sched.client.calls.submitter import ClientSide
from ray_sched.client.connecting import contact_of_actor
from ray_sched.client.future import Future
from ray_sched.client.jobs import JobRequests
from ray_sched.client.options import DEFAULTS, OF_FUNCTIONS, Options
from ray_sched.client.peers.cloudburst import own_peer
from ray_sched.client.streams import Items
from ray_sched.client.transport.connection import Connection
from ray_sched.client.transport.replies import response_in
from ray_sched.client.values.arguments import Bodies
from ray_sched.config import Config
from ray_sched.errors import BadMessageError, KeyMissingError, RaySchedError
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.objects import payload_of
from ray_sched.kvs.watched import WatchedValues
from ray_sched.serialization.values import data_url_of, error_in, media_type_of, value_in
from ray_sched.signatures.signature import SIGNATURES
from ray_sched.web import large_bodies, tokens
from ray_sched.web.app_health import PERIOD_S, AppHealth
from ray_sched.web.event_streams import item_stream
from ray_sched.web.openapi import Signature, signature_in
from ray_sched.web.problems import ProblemError, problem_in, problem_of
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import ports
from ray_sched.wire.apps_pb2 import AppRequest
from ray_sched.wire.codec import WANTS_REASON, parse

_REQUEST_S: Final = 60.0
"""Time that the scheduler has to reply."""
_HEALTH_S: Final = 3.0
"""Time that the scheduler has to list the apps."""
_WATCH_AFTER_S: Final = 0.02
"""Calls that end within this time need no task that watches their connection."""
_CANCEL_AGAIN_S: Final = 0.5
"""The interval between repeated cancels. A running call may be requeued or retried."""

Call = cb.FunctionCall | cb.DagCall


def response_of(value: cb.Value, what: str) -> Response:
    """Return the answer that has a result. Raises ProblemError for an error value."""
    _check(value, what)
    media_type = media_type_of(value.body) if value.type == cb.BYTES else "application/json"
    return Response(value.body, media_type=media_type)


def state_of(call_id: str, value: cb.Value) -> dict[str, Any]:
    """Return the state of a call that has ended. Its `result` is JSON already; a pickle is left out."""
    if (refused := error_in(value)) is not None:
        return _failed(call_id, problem_in(value, refused, "the call"), value.error.http_status)
    result = {"result": _json_of(value)} if value.type in (cb.JSON, cb.BYTES) else {}
    return {"id": call_id, "state": "done"} | result


def json_of_state(state: Mapping[str, Any]) -> bytes:
    """Return a state as JSON. Its result has the very bytes that the other routes send."""
    members = [
        b'"%s": %s' % (name.encode(), each if name == "result" else json.dumps(each).encode())
        for name, each in state.items()
    ]
    return b"{%s}" % b", ".join(members)


def _json_of(value: cb.Value) -> bytes:
    return b'"%s"' % data_url_of(value.body) if value.type == cb.BYTES else value.body


async def _as_json(item: bytes | Content | None, items: Items) -> AsyncIterator[bytes]:
    """Yield this item and the further ones. Raises ProblemError."""
    try:
        while item is not None:
            yield _json_of(parse(cb.Value, item if isinstance(item, bytes) else value_in(item) or b""))
            item = await items.take_async()
        _check(parse(cb.Value, items.future.raw(0)), items.future.what)
    except RaySchedError as error:
        raise problem_of(error) from None


def _check(value: cb.Value, what: str) -> None:
    refused = error_in(value)
    if refused is not None:
        raise problem_in(value, refused, what)
    if value.type not in (cb.JSON, cb.BYTES):
        raise ProblemError(
            502,
            f"{what} has no JSON result: a Cloudburst executor ran it, or a Python call had its idempotency "
            "key",
        )


def _failed(call_id: str, problem: ProblemError, own_status: int) -> dict[str, Any]:
    """Return the state of a failed or cancelled call. `own_status` is that of an HttpError, or 0."""
    if own_status:
        return {"id": call_id, "state": "failed", "error": problem.detail, "status": own_status}
    state = "cancelled" if problem.is_cancelled else "failed"
    return {"id": call_id, "state": state, "error": problem.detail} | {
        name: problem.content[name] for name in ("traceback",) if name in problem.content
    }


class HttpCalls:
    """Sends calls, and returns their results. Only the thread of the event loop may use it."""

    def __init__(self, config: Config) -> None:
        self.kvs = KvsClient.of_group(config)
        peer = own_peer(config)
        # Cloudburst executors cannot read HTTP arguments anyway.
        peer.takes_stored_arguments = config.kvs.host == "embedded"
        contact = contact_of_actor(config, self.kvs, peer, serves_files=True)
        self._connection = contact.connection
        self._router = Router(contact, ClientSide(is_for_server=True))
        self._declared = WatchedValues(self.kvs, config.kvs_host, Options.of_function)
        self._signatures = WatchedValues(self.kvs, config.kvs_host, signature_in)
        self.apps = AppHealth(lambda: JobRequests(self.to_primary, _HEALTH_S).apps(AppRequest()).releases)
        self.jobs = JobRequests(self.to_primary, _REQUEST_S)
        """Requests about jobs. They block, so the thread of the event loop must not make them."""

    def to_primary(self) -> Connection:
        """Return the connection for jobs and apps. This may block. Raises NotRunningError, TimedOutError."""
        return self._router.primary().connection

    async def options_of(self, function: str) -> Options:
        """Return the options that a function was declared with. Raises KvsError, TimedOutError."""
        return await self._declared.get(OF_FUNCTIONS + function)

    async def signature_of(self, function: str) -> Signature:
        """Return the present signature of a function; {} if it has none. Raises KvsError, TimedOutError."""
        return await self._signatures.get(SIGNATURES + function)

    def receiving(self) -> AbstractContextManager[None]:
        """Return a context in which this event loop receives: see `Connection.received_by`."""
        return self._connection.received_by(asyncio.get_running_loop())

    async def respond(
        self,
        call: Call,
        bodies: Bodies,
        timeout_s: float | None,
        accept: str,
        options: Options,
        receive: Receive,
        traceparent: str = "",
    ) -> Response:
        """Send a call, and return the answer with its result, or with the items of a generator.

        A call that has not started is cancelled after `timeout_s` seconds, when `receive` says that the
        client has left, and when its app cannot start an executor. A job continues, and so does a call with
        an idempotency key: other requests may wait for it.

        Raises ProblemError, RaySchedError.
        """
        if options.key is not None or options.detached:
            return await self._respond_when_kept(call, bodies, timeout_s, options, traceparent)
        items = Items()
        future = await self._send(call, bodies, options, traceparent, items=items)
        watch = _Watch(receive, self.apps, _function_of(call), items.cancel_if_waiting)
        try:
            with watch:
                taken = items.take_async()
                first = await (taken if timeout_s is None else asyncio.wait_for(taken, timeout_s))
            if first is None:
                if future.large is None:
                    value = parse(cb.Value, future.raw(0))
                else:
                    value = await asyncio.to_thread(self._value_of, future)
                response = response_of(value, future.what)
                if not value.HasField("items"):
                    return response
            return item_stream(_as_json(first, items), accept, items.close)
        except ProblemError as problem:
            raise watch.explained(problem) from None
        except RaySchedError as error:
            raise watch.explained(problem_of(error)) from None
        except TimeoutError:
            items.close()
            raise ProblemError(504, f"{future.what} has no result after {timeout_s:g} s") from None

    async def _respond_when_kept(
        self, call: Call, bodies: Bodies, timeout_s: float | None, options: Options, traceparent: str
    ) -> Response:
        """Wait for a call that outlives its request."""
        future = await self._send(call, bodies, options, traceparent)
        ended, function = end_of(future), _function_of(call)

        async def wait() -> None:
            while not await is_set(ended, PERIOD_S):
                # Without a key, a client that tries again would make a second job.
                if options.key is not None and (problem := await self.apps.problem_of(function)):
                    raise problem

        try:
            await asyncio.wait_for(wait(), timeout_s)
        except TimeoutError:
            raise ProblemError(504, f"{future.what} has no result after {timeout_s:g} s") from None
        return response_of(await asyncio.to_thread(self._value_of, future), future.what)

    async def start(
        self, call: Call, bodies: Bodies = (), options: Options = DEFAULTS, traceparent: str = ""
    ) -> str:
        """Make a job, and return its id when it is on disk. Raises RaySchedError."""
        future = await self._send(call, bodies, options.of_job, traceparent, wants_result=False)
        await is_set(end_of(future), None)
        future.keyed = None  # this cycle would keep the arguments in memory
        return future.raw(0).decode()

    async def find(self, name: str) -> Future[Any] | None:
        """Return the future of any program's call; None if the call has ended and its result is not retained.

        Raises RaySchedError.
        """

        def find() -> Future[Any] | None:
            with suppress(KeyMissingError):
                return self._router.holder_of(name, _REQUEST_S).futures.find(name, _REQUEST_S)
            return None

        return await asyncio.to_thread(find)

    async def result(self, name: str) -> cb.Value | None:
        """Return the result of a call that has ended, if it is still there. Raises RaySchedError."""

        def read(future: Future[Any]) -> cb.Value | None:
            with suppress(KeyMissingError, BadMessageError):
                value = self._value_of(future)
                # A large result may be freed at any moment. Its call has not failed.
                if future.large is None or value.error.cause != cb.RemoteError.RESULT_LOST:
                    return value
            return None

        future = await self.find(name)
        return (
            await asyncio.to_thread(read, future)
            if future and await is_set(end_of(future), _REQUEST_S)
            else None
        )

    async def stored(self, key: str) -> cb.Value | None:
        """Return the result that a Cloudburst executor has stored. Raises RaySchedError."""
        lattice = await asyncio.to_thread(self.kvs.get, key)
        try:
            return None if lattice is None else parse(cb.Value, payload_of(lattice))
        except BadMessageError:  # a set
            return cb.Value()

    async def cancel(self, call_id: str, force: bool) -> bool:
        """Cancel a call, with `force` also one that runs. Return whether it waited. Raises RaySchedError."""
        holder = await asyncio.to_thread(self._router.holder_of, call_id, _REQUEST_S)
        return await asyncio.to_thread(holder.futures.cancel, call_id, force, _REQUEST_S)

    async def delete_dag(self, name: str) -> None:
        """Delete a DAG. Raises RaySchedError."""

        def delete() -> None:
            what, parts = f"delete DAG {name!r}", [name.encode(), WANTS_REASON]
            response_in(self._connection.request(ports.DAG_DELETE, parts, what, _REQUEST_S), what)
            self._router.on_catalog_changed()

        await asyncio.to_thread(delete)

    def close(self) -> None:
        self._router.close()
        self.kvs.close()

    def _value_of(self, future: Future[Any]) -> cb.Value:
        """Return the result of a call that has ended. This may read the store, or another machine."""
        if future.large is None:
            return parse(cb.Value, future.raw(0))
        holder = next(each for each in self._router.sessions()[::-1] if each.connection.host == future.host)
        return parse(cb.Value, holder.large_results.take_value(future.id, future.large))

    async def _send(
        self, call: Call, bodies: Bodies, options: Options, traceparent: str, *,
        items: Items | None = None, wants_result: bool = True,
    ) -> Future[Any]:  # fmt: skip
        """Send a call. Its large arguments go to files or to the store first. Raises as `start`."""
        token = tokens.current.get()
        if token is not None and options.key is not None:
            options = replace(options, key=token.own_key(options.key))
        if self._router.would_wait(call.name, options):
            await asyncio.to_thread(self._router.primary)
        send = partial(
            self._router.maker(call.name, options).send, call, _REQUEST_S, options=options, items=items,
            wants_result=wants_result, owner="" if token is None else token.id, bodies=bodies,
            traceparent=traceparent,
        )  # fmt: skip
        is_large = bodies or (options.detached and call.ByteSize() >= LARGE_BYTES)
        return await large_bodies.in_thread(send) if is_large else send()


def _function_of(call: Call) -> str:
    return call.name if isinstance(call, cb.FunctionCall) else ""


class _Watch:
    """Within its block, this calls `cancel` again and again if the client has left, or the app fails."""

    def __init__(self, receive: Receive, apps: AppHealth, function: str, cancel: Callable[[], None]) -> None:
        self._receive = receive
        self._apps = apps
        self._function = function
        self._cancel = cancel
        self._problem: ProblemError | None = None
        self._watchers: list[asyncio.TimerHandle | asyncio.Task[None]] = []

    def __enter__(self) -> None:
        self._watchers = [asyncio.get_running_loop().call_later(_WATCH_AFTER_S, self._begin)]

    def __exit__(self, *error: object) -> None:
        for each in self._watchers:
            each.cancel()

    def explained(self, problem: ProblemError) -> ProblemError:
        """Return the app's failure if that is why the call was cancelled; otherwise return `problem`."""
        return self._problem if self._problem and problem.is_cancelled else problem

    def _begin(self) -> None:
        self._watchers = [asyncio.create_task(self._watch_client()), asyncio.create_task(self._watch_app())]

    async def _watch_client(self) -> None:
        while (await self._receive())["type"] != "http.disconnect":
            pass
        while True:
            self._cancel()
            await asyncio.sleep(_CANCEL_AGAIN_S)

    async def _watch_app(self) -> None:
        while self._function:
            await asyncio.sleep(PERIOD_S)
            if problem := await self._apps.problem_of(self._function):
                self._problem = problem
                self._cancel()


def end_of(future: Future[Any]) -> asyncio.Event:
    """Return an event for the end of a call. (To await the future itself would unpickle the result.)"""
    loop, ended = asyncio.get_running_loop(), asyncio.Event()
    future.add_done_callback(lambda _: loop.call_soon_threadsafe(ended.set))
    return ended


async def is_set(event: asyncio.Event, timeout_s: float | None) -> bool:
    with suppress(asyncio.TimeoutError):
        await asyncio.wait_for(event.wait(), timeout_s)
    return event.is_set()
