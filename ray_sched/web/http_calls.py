"""Calls of functions and DAGs for HTTP requests.

Arguments and results stay bytes here. Executors convert them from and to JSON, so that nothing is unpickled.
This process remembers a call only while a request waits for it. The Ingress has its state, and the key-value
store has the result of a call that nobody waits for.
"""

from __future__ import annotations

import asyncio
import base64
import json
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from typing import Any, Final, TypeVar

from starlette.responses import Response, StreamingResponse
from starlette.types import Receive, Scope, Send

from ray_sched.client.calls.declared_options import DeclaredOptions
from ray_sched.client.calls.owner import Calls
from ray_sched.client.future import Future
from ray_sched.client.jobs import JobRequests
from ray_sched.client.options import DEFAULTS, Options
from ray_sched.client.peers.contact import Contact
from ray_sched.client.peers.older import own_peer
from ray_sched.client.streams import Items
from ray_sched.client.transport.connection import Connection
from ray_sched.client.transport.replies import response_in
from ray_sched.config import Config
from ray_sched.core.catalog.registry import arguments_of
from ray_sched.core.executing.run_log import CANCELLED
from ray_sched.errors import BadMessageError, KeyMissingError, RaySchedError
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.objects import payload_of
from ray_sched.serialization.values import error_in
from ray_sched.web import tokens
from ray_sched.web.problems import ProblemError, problem_in, problem_of
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import ports
from ray_sched.wire.codec import WANTS_REASON, parse
from ray_sched.wire.curve import Keys

_REQUEST_S: Final = 60.0
"""Time that the scheduler has to reply."""
_WATCH_AFTER_S: Final = 0.02
"""Calls that end within this time need no task that watches their connection."""
_CANCEL_AGAIN_S: Final = 0.5
"""The pause between repeated cancels. A running call may wait again, if it is returned or retried."""

_CONTENT_TYPES: Final = {
    b"\x89PNG\r\n\x1a\n": "image/png",
    b"\xff\xd8\xff": "image/jpeg",
    b"GIF87a": "image/gif",
    b"GIF89a": "image/gif",
    b"%PDF-": "application/pdf",
}

T = TypeVar("T")
Call = cb.FunctionCall | cb.DagCall

LINES: Final = "application/x-ndjson"
EVENTS: Final = "text/event-stream"


def function_call(name: str, body: bytes, content_type: str) -> cb.FunctionCall:
    """Return the call that a request body stands for. Raises ProblemError."""
    call = cb.FunctionCall(name=name, as_json=True)
    if content_type.lower().startswith("multipart/"):
        raise ProblemError(
            415,
            "a form cannot be an argument: send the file itself, for example with curl --data-binary @FILE "
            "-H 'Content-Type: application/octet-stream'",
        )
    if not _is_json(content_type):
        call.arguments.values.add(body=body, type=cb.BYTES)
        return call
    given = _parsed(body) if body.strip() else []
    if isinstance(given, dict):
        _add(call.arguments, given.values())
        try:
            call.arguments.keywords.extend(given)
        except UnicodeEncodeError:
            raise ProblemError(422, "the name of an argument is not valid Unicode") from None
    elif isinstance(given, list):
        _add(call.arguments, given)
    else:
        raise ProblemError(422, "give the arguments as a JSON array, or as an object with their names")
    return call


def dag_call(name: str, body: bytes) -> cb.DagCall:
    """Return the call that a request body stands for. Raises ProblemError."""
    call = cb.DagCall(name=name, as_json=True)
    given = _parsed(body) if body.strip() else {}
    if isinstance(given, list):
        given = {arguments_of(name): given}
    if not isinstance(given, dict) or not all(isinstance(arguments, list) for arguments in given.values()):
        raise ProblemError(422, 'give the arguments as a JSON object: {"function": [argument, ...], ...}')
    for function, arguments in given.items():
        try:
            _add(call.function_args[function], arguments)
        except UnicodeEncodeError:
            raise ProblemError(422, "the name of a function is not valid Unicode") from None
    return call


def _is_json(content_type: str) -> bool:
    """Return True for JSON, for requests without a type, and for curl's default type."""
    kind = content_type.partition(";")[0].strip().lower()
    return kind in ("", "application/json", "application/x-www-form-urlencoded") or kind.endswith("+json")


def _parsed(body: bytes) -> Any:
    try:
        return _DECODER.decode(body.decode(json.detect_encoding(body), "surrogatepass"))
    except (ValueError, RecursionError) as error:
        raise ProblemError(400, f"the body cannot be read as JSON: {error}") from None


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Return a JSON object. Raises ValueError if a name is there twice: one of its values would be lost."""
    found = dict(pairs)
    if len(found) < len(pairs):
        [(name, _)] = Counter(name for name, _ in pairs).most_common(1)
        raise ValueError(f"the name {name!r} is there twice")
    return found


_DECODER: Final = json.JSONDecoder(object_pairs_hook=_object)


def _add(arguments: cb.Arguments, given: Any) -> None:
    for argument in given:
        text = repr(argument) if type(argument) is int else json.dumps(argument)
        arguments.values.add(body=text.encode(), type=cb.JSON, whole=True)


def content_type_of(body: bytes) -> str:
    """Return the media type of bytes. Types that a browser could run are never guessed."""
    return next(
        (kind for start, kind in _CONTENT_TYPES.items() if body.startswith(start)), "application/octet-stream"
    )


def response_of(value: cb.Value, what: str) -> Response:
    """Return the answer that has a result. Raises ProblemError for an error value."""
    _check(value, what)
    media_type = content_type_of(value.body) if value.type == cb.BYTES else "application/json"
    return Response(value.body, media_type=media_type)


def state_of(call_id: str, value: cb.Value) -> dict[str, Any]:
    """Return the state of a call that has ended. A result of bytes is a `data:` URL; a pickle is left out."""
    if (refused := error_in(value)) is not None:
        return _failed(call_id, problem_in(value, refused, "the call"), value.error.http_status)
    result = {"result": json.loads(_json_of(value))} if value.type in (cb.JSON, cb.BYTES) else {}
    return {"id": call_id, "state": "done"} | result


def _json_of(value: cb.Value) -> bytes:
    if value.type != cb.BYTES:
        return value.body
    return b'"data:%s;base64,%s"' % (content_type_of(value.body).encode(), base64.b64encode(value.body))


async def _as_json(item: bytes | None, items: Items) -> AsyncIterator[bytes]:
    """Yield this item and the further ones. Raises ProblemError."""
    try:
        while item is not None:
            yield _json_of(parse(cb.Value, item))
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
            f"{what} has no JSON result: an original executor ran it, "
            "or a Python call had its idempotency key",
        )


def _failed(call_id: str, problem: ProblemError, own_status: int) -> dict[str, Any]:
    """Return the state of a failed or cancelled call. `own_status` is that of an HttpError, or 0."""
    if own_status:
        return {"id": call_id, "state": "failed", "error": problem.detail, "status": own_status}
    is_cancelled = problem.status == 409 or problem.detail.startswith(CANCELLED)
    state = "cancelled" if is_cancelled else "failed"
    return {"id": call_id, "state": state, "error": problem.detail} | {
        name: problem.content[name] for name in ("traceback",) if name in problem.content
    }


class HttpCalls:
    """Sends calls, and returns their results. Only the thread of the event loop may use it."""

    def __init__(self, config: Config) -> None:
        keys = Keys.of_group(config.security.curve)
        self._connection = Connection(config.address, config.host, keys)
        self._kvs = KvsClient.of_group(config)
        contact = Contact(
            self._connection, self._kvs, own_peer(), open_ip=config.host if keys is None else ""
        )
        self._calls = Calls(contact, is_for_server=True)
        self._declared = DeclaredOptions(self._kvs, config.kvs_host)
        self.jobs = JobRequests(self._connection, _REQUEST_S)
        """Requests about jobs. They block, so the thread of the event loop must not make them."""

    @property
    def kvs(self) -> KvsClient:
        return self._kvs

    async def options_of(self, function: str) -> Options:
        """Return the options that a function was declared with. Raises KvsError, TimedOutError."""
        return await self._declared.of(function)

    def receiving(self) -> AbstractContextManager[None]:
        """Return a context in which this event loop receives: see `Connection.received_by`."""
        return self._connection.received_by(asyncio.get_running_loop())

    async def respond(
        self, call: Call, timeout_s: float | None, accept: str, options: Options, receive: Receive
    ) -> Response:
        """Send a call, and return the answer with its result, or with the items of a generator.

        A call that has not started is cancelled after `timeout_s` seconds, or when `receive` says that the
        client has left. A job goes on, and so does a call with an idempotency key: other requests may wait
        for it.

        Raises ProblemError.
        """
        if options.key is not None or options.detached:
            future = self._send(call, options)
            if not await is_set(end_of(future), timeout_s):
                raise ProblemError(504, f"{future.what} has no result after {timeout_s:g} s")
            return response_of(await _in_thread(self._value_of, future), future.what)
        items = self._calls.new_items()
        future = self._send(call, options, items=items)
        try:
            with _OnLeaving(receive, items.cancel_if_waiting):
                taken = items.take_async()
                first = await (taken if timeout_s is None else asyncio.wait_for(taken, timeout_s))
            if first is None:
                if future.large is None:
                    value = parse(cb.Value, future.raw(0))
                else:
                    value = await _in_thread(self._value_of, future)
                response = response_of(value, future.what)
                if not value.HasField("items"):
                    return response
            return ItemResponse(_as_json(first, items), items.close, accept)
        except RaySchedError as error:
            raise problem_of(error) from None
        except asyncio.TimeoutError:
            items.close()
            raise ProblemError(504, f"{future.what} has no result after {timeout_s:g} s") from None

    async def start(self, call: Call, options: Options = DEFAULTS) -> str:
        """Make a job, and return its id when it is on disk. Raises ProblemError."""
        future = self._send(call, options.of_job, wants_result=False)
        await is_set(end_of(future), None)
        try:
            return future.raw(0).decode()
        except RaySchedError as error:
            raise problem_of(error) from None

    async def find(self, name: str) -> Future[Any] | None:
        """Return the future of any program's call; None if the call has ended and its result is not kept.

        Raises ProblemError.
        """

        def find() -> Future[Any] | None:
            with suppress(KeyMissingError):
                return self._calls.find(name, _REQUEST_S)
            return None

        return await _in_thread(find)

    async def result(self, name: str) -> cb.Value | None:
        """Return the result of a call that has ended, if it is still there. Raises ProblemError."""

        def read(future: Future[Any]) -> cb.Value | None:
            with suppress(KeyMissingError, BadMessageError):
                value = self._value_of(future)
                # A large result may be freed at any moment. Its call has not failed.
                if future.large is None or value.error.cause != cb.RemoteError.RESULT_LOST:
                    return value
            return None

        future = await self.find(name)
        return await _in_thread(read, future) if future and await is_set(end_of(future), _REQUEST_S) else None

    async def stored(self, key: str) -> cb.Value | None:
        """Return the result that an original executor has stored. Raises ProblemError."""
        lattice = await _in_thread(self._kvs.get, key)
        try:
            return None if lattice is None else parse(cb.Value, payload_of(lattice))
        except BadMessageError:  # a set
            return cb.Value()

    async def cancel(self, call_id: str) -> None:
        """Cancel a call, also one that runs. Raises ProblemError."""
        await _in_thread(self._calls.cancel, call_id, True, _REQUEST_S)

    async def delete_dag(self, name: str) -> None:
        """Delete a DAG. Raises ProblemError."""

        def delete() -> None:
            what, parts = f"delete DAG {name!r}", [name.encode(), WANTS_REASON]
            response_in(self._connection.request(ports.DAG_DELETE, parts, what, _REQUEST_S), what)

        await _in_thread(delete)

    def close(self) -> None:
        self._calls.close()
        self._connection.close()
        self._kvs.close()

    def _value_of(self, future: Future[Any]) -> cb.Value:
        """Return the result of a call that has ended. This may read the store, or another machine."""
        if future.large is None:
            return parse(cb.Value, future.raw(0))
        return parse(cb.Value, self._calls.large_results.take_value(future.id, future.large))

    def _send(
        self, call: Call, options: Options, *, items: Items | None = None, wants_result: bool = True
    ) -> Future[Any]:
        token = tokens.current.get()
        if token is not None and options.key is not None:
            options = replace(options, key=token.own_key(options.key))
        try:
            return self._calls.send(
                call, _REQUEST_S, options=options, items=items, wants_result=wants_result,
                owner="" if token is None else token.id,
            )  # fmt: skip
        except RaySchedError as error:
            raise problem_of(error) from None


class _OnLeaving:
    """Within its block, this calls `on_left` again and again once the client has closed its connection."""

    def __init__(self, receive: Receive, on_left: Callable[[], None]) -> None:
        self._receive = receive
        self._on_left = on_left
        self._watcher: asyncio.TimerHandle | asyncio.Task[None]

    def __enter__(self) -> None:
        self._watcher = asyncio.get_running_loop().call_later(_WATCH_AFTER_S, self._begin)

    def __exit__(self, *error: object) -> None:
        self._watcher.cancel()

    def _begin(self) -> None:
        self._watcher = asyncio.create_task(self._watch())

    async def _watch(self) -> None:
        while (await self._receive())["type"] != "http.disconnect":
            pass
        while True:
            self._on_left()
            await asyncio.sleep(_CANCEL_AGAIN_S)


async def _in_thread(function: Callable[..., T], *args: Any) -> T:
    try:
        return await asyncio.to_thread(function, *args)
    except RaySchedError as error:
        raise problem_of(error) from None


def end_of(future: Future[Any]) -> asyncio.Event:
    """Return an event for the end of a call. (To await the future itself would unpickle the result.)"""
    loop, ended = asyncio.get_running_loop(), asyncio.Event()
    future.add_done_callback(lambda _: loop.call_soon_threadsafe(ended.set))
    return ended


async def is_set(event: asyncio.Event, timeout_s: float | None) -> bool:
    with suppress(asyncio.TimeoutError):
        await asyncio.wait_for(event.wait(), timeout_s)
    return event.is_set()


class ItemResponse(StreamingResponse):
    """Streams the items of a generator. `items` yields JSON, and may raise ProblemError.

    `stop` is called at the end, also if the client leaves.
    """

    def __init__(self, items: AsyncIterator[bytes], stop: Callable[[], None], accept: str) -> None:
        content, media_type = (_lines(items), LINES) if LINES in accept.lower() else (_events(items), EVENTS)
        # nginx would keep the items back.
        super().__init__(content, media_type=media_type, headers={"X-Accel-Buffering": "no"})
        self._stop = stop

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            await super().__call__(scope, receive, send)
        finally:
            self._stop()


async def _events(items: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    try:
        async for item in items:
            yield b"data: %s\n\n" % item
    except ProblemError as problem:
        yield b"event: error\ndata: %s\n\n" % json.dumps(problem.content).encode()


async def _lines(items: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    try:
        async for item in items:
            yield item + b"\n"
    except ProblemError as problem:
        yield json.dumps({"ray_sched_error": problem.content}).encode() + b"\n"
