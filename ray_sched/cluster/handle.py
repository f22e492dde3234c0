"""The Scheduler's actor handle, as programs get it. `scheduler/handle_methods.py` has its methods.

Ray pickles the functions and classes of a program's modules by name, but the Scheduler cannot import them.
So the handle pickles functions and arguments in the caller, as the client does. It passes the `ObjectRef`s
among them to Ray, which starts the method when their values are there.
"""

from __future__ import annotations

import pickle
from collections.abc import Mapping, Sequence
from contextvars import ContextVar
from typing import Any, Final, NamedTuple

import ray

from ray_sched.client.functions import RemoteFunction, plain
from ray_sched.client.options import DEFAULTS, NAMES, Options
from ray_sched.cluster.turns import TurnCounter
from ray_sched.code import sources
from ray_sched.code.captured import Captured
from ray_sched.code.function_code import build_function
from ray_sched.code.process_objects import refuse_reference
from ray_sched.errors import BadMessageError
from ray_sched.runtime import placeholders
from ray_sched.runtime.served import Served
from ray_sched.serialization import pickling, unpickling
from ray_sched.serialization.pickler import REDUCERS
from ray_sched.serialization.values import NUMBERS, PROTOCOL
from ray_sched.wire import cloudburst_pb2 as cb

_CALL_OPTIONS: Final = frozenset(NAMES)
OPTIONS: Final[Mapping[str, frozenset[str]]] = {
    "call": _CALL_OPTIONS | {"timeout_s"},
    "call_dag": _CALL_OPTIONS | {"timeout_s"},
    "enqueue": _CALL_OPTIONS,
}
"""The methods that have other options than Ray's."""
_METHODS: Final = frozenset(
    ("register", "register_dag", "delete_dag", "list", "get", "put", "future", "cancel", "jobs", "limit")
).union(OPTIONS)

_BUILT_IN: Final = NUMBERS | {str, bytes}

_counters: Final[dict[int, TurnCounter]] = {}
"""By the hash of the actor, because all its handles in a process share one order."""
_found_refs: Final[ContextVar[list[Any] | None]] = ContextVar("found_refs", default=None)
"""While a request is pickled: the `ObjectRef`s in it."""


class HandleRequest(NamedTuple):
    """A call of one of the handle's methods."""

    method: str
    args: Sequence[Any]
    keywords: Mapping[str, Any]
    options: Mapping[str, Any]

    def packed(self) -> tuple[Any, ...]:
        """Return the request's pickle, followed by the `ObjectRef`s in it. Raises what pickling raises."""
        fields, refs = tuple(self), list[Any]()
        if _BUILT_IN.issuperset(map(type, (*self.args, *self.keywords.values(), *self.options.values()))):
            return (pickle.dumps(fields, PROTOCOL),)  # the search for code would take far longer
        with placeholders.using(_found_refs, refs):
            return pickling.dumps(fields, PROTOCOL), *refs

    @staticmethod
    def unpacked(body: bytes, values: Sequence[Any]) -> HandleRequest:
        """Return the request in a pickle, with `values` in the places of its `ObjectRef`s."""
        with placeholders.using(placeholders.reading, lambda number: values[int(number)]):
            return HandleRequest(*unpickling.load(body))


def _reduce_ref(ref: Any) -> Any:
    refs = _found_refs.get()
    if refs is None:
        refuse_reference(ref)
    refs.append(ref)
    return placeholders.result_of, (str(len(refs) - 1),)


REDUCERS[ray.ObjectRef] = _reduce_ref


class Upload(NamedTuple):
    """A function that is ready to be registered."""

    messages: Sequence[bytes]
    """Serialized `Function`s: the program's source files if they are sent separately, then the function."""
    options: bytes
    """The serialized `CallOptions` from its decorator."""

    @staticmethod
    def of(function: Any, name: str) -> Upload:
        """Return the upload of a function. Raises BadMessageError."""
        options: Options = DEFAULTS
        if isinstance(function, RemoteFunction) and function.is_plain:
            options, code = function.call_options, function.function
            message = build_function(plain(code), name, Captured(code))
            message.kind = options.executor or ""
            if isinstance(code, Served):
                message.batch_size, message.batch_wait_s, message.replicas = code.settings[:3]
        else:
            message = build_function(function, name)
        messages: list[cb.Function] = [message]
        if message.program:
            messages.insert(0, sources.message_of(message.program))
        return Upload([each.SerializeToString() for each in messages], options.message().SerializeToString())


class SchedulerHandle:
    """Stands in for the Scheduler's `ActorHandle`. Programs can pass it to tasks and to other actors."""

    def __init__(self, actor: Any) -> None:
        self._actor = actor

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """Claim to be an `ActorHandle`, because Ray checks the class, for instance in `ray.kill`."""
        kind: type = ray.actor.ActorHandle
        return kind

    def __getattr__(self, name: str) -> Any:
        if name in _METHODS:
            return Method(self._actor, name, {})
        return getattr(self._actor, name)

    def __reduce__(self) -> tuple[Any, ...]:
        return SchedulerHandle, (self._actor,)

    def __eq__(self, other: object) -> bool:
        return bool(self._actor == other)

    def __hash__(self) -> int:
        return hash(self._actor)

    def __repr__(self) -> str:
        return repr(self._actor)


class Method:
    """A method of the handle, with its options."""

    def __init__(self, actor: Any, name: str, options: Mapping[str, Any]) -> None:
        self._actor = actor
        self._name = name
        self._options = options

    def options(self, **options: Any) -> Method:
        """Return the method with options: those of `RemoteFunction.options`, `timeout_s`, and Ray's own."""
        return Method(self._actor, self._name, {**self._options, **options})

    def remote(self, /, *args: Any, **keywords: Any) -> Any:
        """Call the method, and return the `ObjectRef` of its result."""
        ours = {name: value for name, value in self._options.items() if name in OPTIONS.get(self._name, ())}
        for_ray = {name: value for name, value in self._options.items() if name not in ours}
        request = HandleRequest(self._name, args, keywords, ours)
        if self._name == "register":
            request = _registration(*args, **keywords)
        serve = self._actor.serve.options(**for_ray) if for_ray else self._actor.serve
        body, *refs = request.packed()
        counter = _counters.get(key := hash(self._actor)) or _counters.setdefault(key, TurnCounter())
        # Each argument costs Ray time, and pickle ignores the bytes after its end.
        return serve.remote(body + counter.next(is_counted=not refs).packed(), *refs)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(getattr(self._actor, self._name), name)


def _registration(function: Any, name: Any) -> HandleRequest:
    if isinstance(function, ray.ObjectRef) or isinstance(name, ray.ObjectRef):
        return HandleRequest("register", (function, name), {}, {})
    try:
        return HandleRequest("register", (Upload.of(function, name), name), {}, {})
    except BadMessageError as error:  # programs expect it from `ray.get`
        return HandleRequest("refuse", (error,), {}, {})
