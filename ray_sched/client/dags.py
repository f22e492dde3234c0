"""DAGs that are written as Python functions: registering them before their first call, and calling them."""

from __future__ import annotations

import asyncio
import hashlib
import math
import time
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from typing import Any, Final, Generic, NamedTuple, ParamSpec, TypeVar, Unpack

from ray_sched.basics.locks import new_lock
from ray_sched.client import tracing
from ray_sched.client.functions import (
    RemoteFunction,
    bind,
    header_for_schedule,
    nested_call,
    with_handler,
)
from ray_sched.client.future import Future
from ray_sched.client.options import DEFAULTS, Changes, Options
from ray_sched.client.request_builders import DagFunction, build_dag, build_dag_call
from ray_sched.client.session import Session
from ray_sched.client.uploads.registration import Snapshot
from ray_sched.client.values.arguments import ArgumentDependencies
from ray_sched.code.definitions import ReachedCode, captured_with, in_results
from ray_sched.code.function_code import build_function
from ray_sched.code.surroundings import own_process_key
from ray_sched.core.calls.holders import RENEW_S
from ray_sched.core.catalog.registry import EXPIRES_S, FUNCTIONS, GENERATED_MARK, arguments_of, is_private
from ray_sched.core.generated_names import generated_name
from ray_sched.errors import DagExistsError, InvalidDagError, NoSuchDagError, RaySchedError, StoreDownError
from ray_sched.runtime.served import Served
from ray_sched.serialization.lazy_annotations import read_signature
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb

MOST_NAMES: Final = 3
"""A generated function's name lists at most this many of its calls."""

P = ParamSpec("P")
R = TypeVar("R")


class _Parts(NamedTuple):
    """The functions of a traced DAG, and how they are connected."""

    functions: list[cb.Function]
    needs: dict[str, dict[str, Any]]
    """The `TracedCall.needs` of each function."""
    links: list[tuple[str, str]]
    inputs: dict[str, list[int]]
    """For each function that gets arguments of the DAG, their positions."""


def _links_between(calls: list[tracing.TracedCall], function_of: dict[int, str]) -> list[tuple[str, str]]:
    ends = [
        (function_of[step], function_of[number]) for number, call in enumerate(calls) for step in call.steps
    ]
    return [link for link in dict.fromkeys(ends) if link[0] != link[1]]


def _with_setup(function: Any) -> Served | None:
    """Return the `Served` object that `function` is or wraps, if it has a `setup`; else None."""
    served = function if isinstance(function, Served) else getattr(function, "function", None)
    return served if isinstance(served, Served) and served.setup is not None else None


class _NewCodeError(Exception):
    """The arguments of a call have code that the DAG's functions lack."""


class _Registration:
    """Registers a DAG and its functions when it is called, and again before it expires."""

    _pickled_fingerprint = ""
    """A copy on an executor lacks the snapshot, and must share idempotency keys with the original."""
    result_code: frozenset[Any] = frozenset()
    """The program's functions and classes that its results may contain."""
    _code: ReachedCode = frozenset()
    """The code in the arguments of its calls. The functions that get arguments have it, too."""

    def __init__(
        self, client: Session, function: Callable[..., Any], public_name: str | None, num_replicas: int
    ) -> None:
        self._client = client
        self.function = function
        self._public_name = public_name
        self._num_replicas = num_replicas
        self.signature = read_signature(function)
        for parameter in self.signature.parameters.values():
            if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD, parameter.KEYWORD_ONLY):
                raise InvalidDagError(f"a DAG takes a fixed number of positional arguments, not {parameter}")
        self.title = public_name or f"{function.__module__}.{function.__qualname__}"
        self._renew_at = 0.0
        self._renewal = 0
        """`Renewals.number` when it was registered."""
        self.name = ""
        self.inputs: dict[str, list[int]] = {}
        """For each function that gets arguments of the DAG, their positions."""
        self._snapshot: Snapshot | None = None
        self._lock = new_lock()

    @property
    def fingerprint(self) -> str:
        """The hash of what the registered DAG does; "" if the DAG has a public name."""
        if self._public_name is not None:
            return ""
        return self._pickled_fingerprint if self._snapshot is None else self._snapshot.fingerprint

    def register(self) -> None:
        """Register the DAG if that is due. Raises as `Client.register_dag` does."""
        if self.function is None:  # see `__getstate__`
            return
        is_current = self._snapshot is None or self._snapshot.is_current()
        renewals = self._client.router.renewals
        number = renewals.number
        if is_current and time.monotonic() < self._renew_at and number == self._renewal:
            return
        # While the store is down, the members keep the DAG as it is.
        with self._lock, suppress(StoreDownError) if is_current and self.name else nullcontext():
            if self.name == self._public_name and self._client.kvs.deleted([self.name]):
                return  # it stays deleted, so its calls are refused
            snapshot = Snapshot(self._client, self.function, captured_with(self.function, self._code))
            calls = tracing.trace(self.function, self.signature)
            traced = sorted({call.function.title for call in calls if call.function is not None})
            callees = self._replace_functions(calls)
            parts = self._parts_of(calls)
            self.name = self._register_parts(parts, callees, traced)
            self.inputs = parts.inputs
            self._snapshot = snapshot
            self.result_code = in_results(snapshot.captured)
            self._renew_at = time.monotonic() + RENEW_S
            self._renewal = number
            if self._public_name is not None:
                renewals.by_name[self.name] = self.register
            else:
                renewals.by_name.pop(self.name, None)  # `register_dag` has added it

    def check_code(self, code: ReachedCode) -> None:
        """Raise _NewCodeError if the DAG has to be registered again for the code in some arguments."""
        if self._public_name is None and self.function is not None and not code <= self._code:
            self._code, self._renew_at = self._code | code, 0.0
            raise _NewCodeError

    def _replace_functions(self, calls: list[tracing.TracedCall]) -> dict[str, str]:
        """Replace the function of each traced call by the form that is stored in the DAG.

        That is a copy, or a nested call for a function with `setup`. Returns the executor kind of each
        private function that gets such nested calls (`Dag.callees`), by name.
        """
        client, names, kinds = self._client, dict[Served, str](), dict[str, str]()
        for call in calls:
            if (remote := call.function) is None:
                continue
            if (served := _with_setup(remote.function)) is None or remote.is_deployed(client):
                call.function = remote.for_dag(client)
                continue
            if served not in names:
                names[served] = remote.of_client(client).name
                kinds[names[served]] = remote.executor or ""
            options = replace(DEFAULTS, executor=remote.executor)
            sized = replace(options, **remote.call_options.size)
            nested = nested_call(RemoteFunction(client, names[served], options=sized))
            call.function = RemoteFunction(client, names[served], options=options, function=nested)
        return {name: kinds[name] for name in sorted(kinds) if is_private(name)}

    def _parts_of(self, calls: list[tracing.TracedCall]) -> _Parts:
        parts = _Parts([], {}, [], {})
        has_source = self._public_name is not None and any(call.inputs for call in calls)
        source = self._add_source(parts) if has_source else ""
        function_of: dict[int, str] = {}
        """The function that makes each call, by the call's number."""
        for group in tracing.in_functions(calls):
            message = self._function_for(group, calls, gets_inputs=not source)
            parts.functions.append(message)
            parts.needs[message.name] = group[min(group)].needs
            function_of.update(dict.fromkeys(group, message.name))
            positions = tracing.inputs_of(group.values())
            if source and positions:
                parts.links.append((source, message.name))
            elif positions:
                parts.inputs[message.name] = positions
        parts.links.extend(_links_between(calls, function_of))
        return parts

    def _add_source(self, parts: _Parts) -> str:
        """Add the function that gets the arguments of a public DAG, and return its name.

        That name never changes: other programs still send arguments for the DAG that this one replaces.
        """
        source = arguments_of(self.title)
        given = tracing.arguments_function((self.title, self.signature))
        surroundings = self._client.environment.surroundings()
        parts.functions.append(
            build_function(given, source, annotated=self.function, surroundings=surroundings)
        )
        parts.inputs[source] = list(range(len(self.signature.parameters)))
        return source

    def _function_for(
        self, group: dict[int, tracing.TracedCall], calls: list[tracing.TracedCall], *, gets_inputs: bool
    ) -> cb.Function:
        """Return the function that makes a group of the DAG's calls."""
        others = [call for number, call in enumerate(calls) if number not in group]
        needed = {step for call in others for step in call.steps if step in group}
        made = [*dict.fromkeys(call.name for call in group.values())]
        step = tracing.step_function(group, sorted(needed), gets_inputs=gets_inputs)
        title = f"{self.title}/{'-'.join(made[:MOST_NAMES])}"
        code = self._code if tracing.inputs_of(group.values()) else frozenset()
        surroundings = self._client.environment.surroundings()
        message = build_function(step, title, surroundings=surroundings, code=code)
        digest = hashlib.sha256(b"%d" % min(group) + message.body).hexdigest()
        message.name = generated_name(title, digest, own_process_key(surroundings))
        message.expires = True
        return message

    def _register_parts(self, parts: _Parts, callees: dict[str, str], traced: list[str]) -> str:
        """Register the functions and the DAG, and return its name."""
        # A call cannot be repeated if it finds only its first functions.
        self._client.renew_if_lost(parts.functions)
        source = arguments_of(self.title)
        # The old DAG serves until the callees are loaded, and needs its own function for the arguments.
        may_wait = callees and self._public_name and self._client.kvs.existing([FUNCTIONS + source])
        later = [each for each in parts.functions if may_wait and each.name == source]
        holds = [self._client.register_message(each) for each in parts.functions if each not in later]
        names = [DagFunction(each.name, **parts.needs.get(each.name, {})) for each in parts.functions]
        content = hashlib.sha256(repr((names, parts.links)).encode()).hexdigest()[:12]
        name = self._public_name or f"{self.title}{GENERATED_MARK}{content}"
        dag = build_dag(name, names, parts.links)
        dag.traced.extend(traced)
        dag.callees.extend(callees)
        dag.callee_kinds.extend(callees.values())
        try:
            self._client.register_dag_message(dag, replace=True, num_replicas=self._num_replicas)
        except DagExistsError:  # a Cloudburst scheduler cannot replace a DAG
            if self._public_name is not None:
                raise
        for message in later:
            self._client.register_message(message)
        del holds  # the DAG holds its functions now
        return name

    def __getstate__(self) -> dict[str, Any]:
        """Pickle the DAG so that functions on executors can call it, but not register it."""
        self.register()
        state = {**vars(self), "function": None, "_lock": None, "_snapshot": None}
        for name in "result_code", "_code":
            state.pop(name, None)
        return {**state, "_pickled_fingerprint": self.fingerprint} if self.fingerprint else state


class RemoteDag(Generic[P, R]):
    """A DAG that was traced from a Python function. Calling it returns a `Future` immediately."""

    def __init__(self, client: Session, registration: _Registration, options: Options = DEFAULTS) -> None:
        self._client = client
        self._registration = registration
        self._options = options

    @classmethod
    def of(
        cls, client: Session, function: Callable[P, R], name: str | None, num_replicas: int
    ) -> RemoteDag[P, R]:
        """Make a DAG of a function. It is registered now if it has a name, else before its first call."""
        if isinstance(function, RemoteDag):  # an existing DAG gets a name
            function = function._registration.function
        registration = _Registration(client, function, name, num_replicas)
        if name is not None:
            registration.register()
        return cls(client, registration)

    @property
    def name(self) -> str:
        """The name under which the DAG is registered. Reading it registers the DAG if necessary."""
        self._registration.register()
        return self._registration.name

    @property
    def title(self) -> str:
        """The DAG's name without a hash. Reading it registers nothing."""
        return self._registration.title

    def __dir__(self) -> list[str]:
        """Leave out `name`, as `RemoteFunction` does."""
        return [each for each in super().__dir__() if each != "name"]

    def options(self, **changes: Unpack[Changes]) -> RemoteDag[P, R]:
        """Return a copy of this DAG with different call options, like `RemoteFunction.options`.

        The time limit covers all functions that one executor runs consecutively.
        """
        return RemoteDag(self._client, self._registration, self._options.of_dag(changes))

    def __call__(self, /, *args: P.args, **keywords: P.kwargs) -> Future[R]:
        """Call the DAG."""
        registration = self._registration
        if tracing.current() is not None:  # the functions of this DAG become a part of the other one
            return registration.function(*args, **keywords)  # type: ignore[no-any-return]
        values = self._values(args, keywords)
        try:
            registration.register()
        except RaySchedError as error:
            if isinstance(error, ValueError):  # the DAG is not valid: a mistake of the caller
                raise
            return self._client.failed(registration.title, error)
        return self._call(values, self._options)

    def enqueue(self, /, *args: P.args, **keywords: P.kwargs) -> Future[R]:
        """Enqueue a job that calls the DAG, like `RemoteFunction.enqueue`."""
        if tracing.current() is not None:
            raise InvalidDagError(
                f"cannot enqueue {self!r} while tracing a DAG: enqueue it inside one of the DAG's functions"
            )
        self._client.warn_unless_durable(stacklevel=3)
        values, began = self._values(args, keywords), time.monotonic()
        with self._client.router.unless_primary_down():
            self._registration.register()
            try:
                return self._call(values, self._options.of_job, enqueues=True)
            except NoSuchDagError:  # the group was started anew
                self._client.router.renewals.begin(began)
            self._registration.register()
            return self._call(values, self._options.of_job, enqueues=True)

    async def aenqueue(self, /, *args: P.args, **keywords: P.kwargs) -> Future[R]:
        """Enqueue a job that calls the DAG, like `RemoteFunction.aenqueue`."""
        return await asyncio.to_thread(self.enqueue, *args, **keywords)

    def for_schedule(
        self, client: Session, args: Sequence[Any], keywords: dict[str, Any]
    ) -> tuple[pb.CallHeader, bytes]:
        """Return the header and the arguments of a schedule's jobs: see `RemoteFunction.for_schedule`."""
        values, name, needs = self._values(args, keywords), self.name, ArgumentDependencies()
        self._check_lasts(math.inf)
        call = build_dag_call(name, self._arguments(values), needs, None, cb.DagCall(), False)
        header = header_for_schedule(client, name, self._options, needs)
        header.is_dag = True
        return header, call.SerializeToString()

    def _check_lasts(self, delay_s: float) -> None:
        if delay_s > EXPIRES_S - 2 * RENEW_S and GENERATED_MARK in self._registration.name:
            raise InvalidDagError(
                f"the unnamed DAG {self.title!r} expires after a day, before the job would run: name it, as "
                'in @client.dag(name="report")'
            )

    def _values(self, args: Sequence[Any], keywords: dict[str, Any]) -> Sequence[Any]:
        """Return a value for each parameter. Raises TypeError."""
        signature = self._registration.signature
        if not keywords and len(args) == len(signature.parameters):
            return args
        bound = bind(self.title, signature, args, keywords)
        bound.apply_defaults()
        return list(bound.arguments.values())

    def _arguments(self, values: Sequence[Any]) -> dict[str, list[Any]]:
        return {
            function: [*map(values.__getitem__, positions)]
            for function, positions in self._registration.inputs.items()
        }

    def _call(self, values: Sequence[Any], options: Options, *, enqueues: bool = False) -> Future[R]:
        registration = self._registration
        if options.is_delayed:
            self._check_lasts(options.at.timestamp() - time.time() if options.at else options.delay_s or 0)
        if options.key is not None:
            options = replace(options, fingerprint=registration.fingerprint)
        try:
            future = self._client.router.maker(registration.name, options).call_dag(
                registration.name,
                self._arguments(values),
                options=with_handler(self._client, options),
                timeout_s=self._client.timeout_or_default(None),
                register=registration.register,
                enqueues=enqueues,
                check_code=registration.check_code,
            )
        except _NewCodeError:
            registration.register()
            return self._call(values, options, enqueues=enqueues)
        if registration.result_code:
            future.code |= registration.result_code
        return future

    def __repr__(self) -> str:
        return f"RemoteDag({self._registration.title!r})"
