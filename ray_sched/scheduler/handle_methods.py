"""The Scheduler's methods for programs that have its actor handle: a thin shell around a client.

Rules of this file:
1. The client's requests take the same way as those of all other clients.
2. The methods share an event loop. What blocks runs in a thread, but a call waits for its result without one.
3. The requests of one process take effect in their order. A method that has taken effect, and then waits for
   a result, returns that wait as a coroutine.
4. Results and errors of functions become objects only in the program that gets them.
"""

from __future__ import annotations

import asyncio
import builtins
import contextlib
import inspect
import textwrap
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Sequence
from functools import lru_cache, partial
from typing import Any, Final

from ray_sched.client.client import Client
from ray_sched.client.connecting import contact_of_actor
from ray_sched.client.functions import RemoteFunction, with_handler
from ray_sched.client.future import Future
from ray_sched.client.jobs import Job
from ray_sched.client.options import DEFAULTS, OF_FUNCTIONS, Options
from ray_sched.client.peers.cloudburst import own_peer
from ray_sched.client.request_builders import DagFunction, by_function
from ray_sched.cluster.actor_client import Threads
from ray_sched.cluster.handle import OPTIONS, HandleRequest, Upload
from ray_sched.cluster.turns import Turn, Turns
from ray_sched.config import Config
from ray_sched.errors import (
    ExecutionError,
    FunctionNotFoundError,
    KeyMissingError,
    NoSuchDagError,
    RaySchedError,
    RefusedError,
    failed,
)
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.objects import payload_of
from ray_sched.kvs.watched import WatchedValues
from ray_sched.runtime.remote_errors import error_of
from ray_sched.serialization import values
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import check_name, parse

_THREADS: Final = {"calls": 1, "dags": 32, "others": 32}
"""The threads for each kind of request. DAGs have their own, because they may wait long for executors."""
_WRITES: Final = ("register", "put", "limit")
"""The methods that later requests wait for, even if these are about another name."""
_MISSING: Final = FunctionNotFoundError, NoSuchDagError, KeyMissingError
_UNORDERED: Final = (
    "With the handle from ray.get_actor, a method may overtake an earlier one: wait for that with ray.get, "
    "or use ray_sched.get_scheduler(), which keeps the order"
)

Wait = Coroutine[Any, Any, "RemoteValue"]


class RemoteValue:
    """A serialized value, which becomes the object only in the process of the program that gets it."""

    def __init__(self, raw: bytes) -> None:
        self._raw = raw

    def __reduce__(self) -> tuple[Callable[[bytes], Any], tuple[bytes]]:
        return values.loads, (self._raw,)


class CallFailed(ExecutionError):
    """A call's error, which gets the class of the function's error in the program that gets it.

    Ray shows the text of this object in that program.
    """

    def __init__(self, value: cb.Value, refused: RefusedError, future: Future[Any]) -> None:
        traceback = textwrap.indent(value.error.traceback, "  ")  # or Ray replaces its first line
        super().__init__(f"{failed(future.what, refused, future.why)}\n{traceback}".rstrip())
        self.refused = refused
        self._parts = value.SerializeToString(), refused, future.what, future.why

    def __reduce__(self) -> tuple[Any, ...]:
        return _error_in_caller, self._parts


def _error_in_caller(raw: bytes, refused: RefusedError, what: str, why: str) -> BaseException:
    return error_of(parse(cb.Value, raw), refused, what, why)


async def _final(result: Any) -> Any:
    return await result if inspect.iscoroutine(result) else result


def _subject_of(request: HandleRequest) -> str:
    """Return the name of the function, DAG, store key or call that a request is about."""
    given = request.args[1:] if request.method == "register" else request.args
    name = given[0] if given else request.keywords.get("name", request.keywords.get("key"))
    return f"about {name}" if isinstance(name, str) else "about nothing"


class _Ends:
    """Passes the ends of calls to an event loop, and wakes it once for those that come together."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._ended = deque[asyncio.Future[None]]()
        self._is_woken = False

    def of(self, future: Future[Any]) -> asyncio.Future[None]:
        """Return a future of the loop that ends with a call. Cancelling it does not cancel the call."""
        waiter = self._loop.create_future()
        future.add_done_callback(lambda _: self._on_ended(waiter))
        return waiter

    def _on_ended(self, waiter: asyncio.Future[None]) -> None:
        self._ended.append(waiter)
        if not self._is_woken:
            self._is_woken = True
            with contextlib.suppress(RuntimeError):  # in Ray's local mode, the loop ends with the time-out
                self._loop.call_soon_threadsafe(self._pass_on)

    def _pass_on(self) -> None:
        self._is_woken = False
        while self._ended:
            if not (waiter := self._ended.popleft()).done():
                waiter.set_result(None)


class HandleMethods:
    """The methods that `docs/ray.md` describes.

    Those that make calls get the options as their first argument.
    """

    def __init__(self, config: Config, kvs: KvsClient) -> None:
        contact = contact_of_actor(config, kvs, own_peer(config))
        self._client = Client(contact, timeout_s=config.constants.request_timeout_s)
        self._declared = WatchedValues(kvs, config.kvs_host, Options.of_function)
        self._threads = Threads("handle", _THREADS)
        self._turns = Turns()
        self._ends_in = lru_cache(maxsize=1)(_Ends)  # in local mode, each request has its own loop
        self._writes: set[asyncio.Event] = set()
        """The unfinished `_WRITES` from Ray's own handles. Each event is set at the end of one."""

    def close(self) -> None:
        self._threads.close()
        self._client.close()

    async def serve(self, body: bytes, resolved: Sequence[Any]) -> Any:
        """Carry out a request that ends with its `Turn`. `resolved` are the values of its `ObjectRef`s."""
        async with self._turns.take(Turn.unpacked(body)):
            result = await self._take_effect(HandleRequest.unpacked(body, resolved))
        return await _final(result)

    async def carry_out(self, request: HandleRequest) -> Any:
        """Carry out a request from a plain Ray actor handle. It has no sender id and no sequence number."""
        try:
            return await self._after_arrived(request)
        except (CallFailed, *_MISSING) as error:
            refused = error.refused if isinstance(error, CallFailed) else error
            if not isinstance(refused, _MISSING):
                raise
            raise type(refused)(f"{error}. {_UNORDERED}") from None

    async def _after_arrived(self, request: HandleRequest) -> Any:
        """Carry out a request after the earlier requests for the same name, and all earlier `_WRITES`."""
        earlier, done = [*self._writes], asyncio.Event()
        if request.method in _WRITES:
            earlier = []
            self._writes.add(done)
        try:
            async with self._turns.take(
                Turn(_subject_of(request).encode(errors="replace"), 0, is_counted=False)
            ):
                for write in earlier:
                    await write.wait()
                result = await self._take_effect(request)
        finally:
            self._writes.discard(done)
            done.set()
        return await _final(result)

    async def _take_effect(self, request: HandleRequest) -> Any:
        options = [dict(request.options)] if request.method in OPTIONS else []
        return await getattr(self, request.method)(*options, *request.args, **request.keywords)

    async def refuse(self, error: RaySchedError) -> None:
        raise error

    # --- functions and DAGs ---

    async def register(self, function: Any, name: str) -> str:
        """Register a function or an `Upload`, and return the name."""
        await self._threads.run("others", self._register, function, name)
        self._declared.forget(OF_FUNCTIONS + name)
        return name

    def _register(self, function: Any, name: str) -> None:
        upload = function if isinstance(function, Upload) else Upload.of(function, name)

        def send() -> None:
            holds = [self._client.register_message(parse(cb.Function, each)) for each in upload.messages]
            del holds  # the function holds its source files now
            if upload.options or self._client.kvs.existing([OF_FUNCTIONS + name]):
                self._client.kvs.put_bytes(OF_FUNCTIONS + name, upload.options)

        send()
        self._client.router.renewals.by_name[name] = send

    async def register_dag(
        self,
        name: str,
        functions: Sequence[str | DagFunction],
        connections: Sequence[tuple[str, str]] = (),
        colocated: Sequence[str] = (),
        num_replicas: int = 0,
        timeout_s: float = 0.0,
        replace: bool = False,
    ) -> str:
        """Register a DAG, and return its name. See `Client.register_dag`; `timeout_s` is its `wait_s`."""
        await self._threads.run(
            "dags",
            self._client.register_dag,
            name,
            functions,
            connections,
            colocated=colocated,
            wait_s=timeout_s,
            replace=replace,
            num_replicas=num_replicas,
        )
        return name

    async def delete_dag(self, name: str) -> None:
        await self._threads.run("dags", self._client.delete_dag, name)

    async def list(self, prefix: str = "") -> builtins.list[str]:
        return await self._threads.run("others", self._client.list, prefix)

    # --- calls ---

    async def call(self, options: dict[str, Any], /, *args: Any, **keywords: Any) -> Wait:
        """Call the function whose name is the first argument, and return its result."""
        timeout_s = (options if "timeout_s" in options else keywords).pop("timeout_s", None)
        name, *arguments = args or [keywords.pop("name", None)]
        function = await self._function(name, options)
        may_block = self._may_block(name, function.call_options, (*arguments, *keywords.values()))
        return await self._send(partial(function, *arguments, **keywords), timeout_s, may_block)

    async def call_dag(
        self, options: Any, /, name: str, args: Any = None, *, timeout_s: float | None = None
    ) -> Wait:
        """Call a DAG with arguments as for `Client.call_dag`, and return its result."""
        timeout_s = options.pop("timeout_s", timeout_s)
        client, given = self._client, by_function(name, args)
        chosen = with_handler(client, DEFAULTS.of_dag(options))

        def send() -> Future[Any]:
            maker = client.router.maker(name, chosen)
            return maker.call_dag(name, given, options=chosen, timeout_s=client.timeout_or_default(None))

        return await self._send(send, timeout_s, self._may_block(name, chosen, given.values()))

    async def enqueue(self, options: dict[str, Any], name: str, /, *args: Any, **keywords: Any) -> str:
        """Make a job, and return its id."""
        function = await self._function(name, options)
        job = await self._threads.run("others", partial(function.enqueue, *args, **keywords))
        return job.id

    async def _function(self, name: str, changes: Any) -> RemoteFunction[..., Any]:
        options = await self._declared.get(OF_FUNCTIONS + check_name("a function", name))
        return RemoteFunction(self._client, name, options=options.changed(changes) if changes else options)

    def _may_block(self, name: str, options: Options, arguments: Iterable[Any]) -> bool:
        """Return whether making a call may take long, or wait for the store or the primary."""
        if options.detached or options.key is not None or self._client.router.would_wait(name, options):
            return True
        return any(map(values.may_be_large, arguments))

    async def _send(self, send: Callable[[], Future[Any]], timeout_s: float | None, may_block: bool) -> Wait:
        """Make a call. `ray.cancel` cancels it if no executor has it yet."""
        if not may_block:
            return self._result_unless_cancelled(send(), timeout_s)
        sending = asyncio.ensure_future(self._threads.run("calls", send))
        try:
            return self._result_unless_cancelled(await asyncio.shield(sending), timeout_s)
        except asyncio.CancelledError:
            with contextlib.suppress(RaySchedError):
                await self._threads.run("others", (await sending).cancel)
            raise

    async def _result_unless_cancelled(self, future: Future[Any], timeout_s: float | None) -> RemoteValue:
        try:
            return await self._result(future, timeout_s)
        except asyncio.CancelledError:
            with contextlib.suppress(RaySchedError):
                await self._threads.run("others", future.cancel)
            raise

    async def _result(self, future: Future[Any], timeout_s: float | None) -> RemoteValue:
        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(self._ends_in(asyncio.get_running_loop()).of(future), timeout_s)
        if not future.has_ended():
            raise future.timed_out(timeout_s)
        if (raw := future.at_hand) is None:  # it is large, or the call has ended without a value
            raw = await self._threads.run("others", future.raw)
        value = parse(cb.Value, raw)
        if (refused := values.error_in(value)) is not None:
            raise CallFailed(value, refused, future)
        return RemoteValue(raw)

    # --- jobs and limits ---

    async def future(self, id_or_key: str, *, timeout_s: float | None = None) -> Wait:
        """Return the result of an earlier call."""
        future = await self._threads.run("others", self._client.future, id_or_key)
        return self._result(future, timeout_s)

    async def cancel(self, id: str, *, force: bool = True) -> bool:
        return await self._threads.run("others", self._client.cancel, id, force=force)

    async def jobs(self, **filters: Any) -> builtins.list[Job]:
        return await self._threads.run("others", self._client.jobs, **filters)

    async def limit(self, name: str, *, concurrency: int | None = None, rate: str | None = None) -> None:
        await self._threads.run("others", self._client.limit, name, concurrency=concurrency, rate=rate)

    # --- stored values ---

    async def get(self, key: str) -> RemoteValue:
        """Return a stored value. Raises KeyMissingError, BadMessageError, KvsError or TimedOutError."""
        lattice = await self._threads.run("others", self._client.kvs.get, check_name("a store key", key))
        if lattice is None:
            raise KeyMissingError(f"the key-value store has no key {key!r}")
        return RemoteValue(payload_of(lattice))

    async def put(self, key: str, value: Any) -> None:
        await self._threads.run("others", self._client.put, key, value)
