"""Registers a Python function before its first call. It is registered again

- if the function, something that it refers to, or a module of the program has changed,
- if the group was started anew, and does not know it any more.

If the arguments of a call need further code, the call gets a version that has this code, too.

A small function without a public name is sent in its first calls instead: many are called only once.
"""

from __future__ import annotations

import functools
import hashlib
import logging
import os
import sys
from collections import Counter, OrderedDict
from collections.abc import Callable, Sequence
from types import FunctionType
from typing import Any, Final

from ray_sched.basics.locks import new_lock, new_reentrant_lock
from ray_sched.client.calls.pending_block import CallTarget
from ray_sched.client.peers.capabilities import Feature
from ray_sched.client.session import Session
from ray_sched.client.uploads.fingerprints import fingerprint_of
from ray_sched.code import sources
from ray_sched.code.captured import Captured, is_code
from ray_sched.code.contents import ChangeCounts, Contents
from ray_sched.code.definitions import ReachedCode, WholeArgument, captured_with, in_results, missing_in
from ray_sched.code.function_code import build_function, check_callable
from ray_sched.code.large_variables import Piece
from ray_sched.code.surroundings import own_process_key
from ray_sched.core.bounded_dict import BoundedDict
from ray_sched.core.catalog.function_settings import NO_SETTINGS, private_name
from ray_sched.core.catalog.registry import FUNCTIONS
from ray_sched.core.generated_names import generated_name
from ray_sched.runtime import nesting, program_warnings
from ray_sched.runtime.needs import Hold, Needs, noted
from ray_sched.runtime.served import Served
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import BATCH_BYTES

log = logging.getLogger(__name__)

Wrap = Callable[[Callable[..., Any]], Callable[..., Any]]

CALLS_WITH_BODY: Final = 10
MAX_VERSIONS: Final = 32
MAX_LATEST: Final = 1000
MAX_LATEST_BYTES: Final = 1 << 28
"""The limit for the data that the kept functions refer to. The latest function is always kept."""


_large_checks: Final = Counter[str]()


class Snapshot:
    """What a function refers to, and the program's source files, when the function is registered."""

    def __init__(
        self,
        client: Session,
        function: Any,
        captured: Captured | None = None,
        checked: Captured | None = None,
        *,
        is_built: bool = False,
    ) -> None:
        """`captured` is what the function refers to. The caller checks `checked` for changes itself.

        With `is_built`, the caller passes `changes` to `build_function`.
        """
        captured = captured or Captured(function)
        self._version = client.environment.version
        self.changes = ChangeCounts(captured)  # it may start a new namespace, which is a part of the version
        if not is_built:
            self.changes.free_walks()
        self._program = self._version()
        self._is_checked = checked is captured
        self.captured = captured
        self.pickled_code: set[Any] = set()
        """The `pickling.met_code` of the function."""
        objects = [
            each for each in (*captured.small, *captured.not_small) if not (checked and checked.has(each))
        ]
        self._contents = Contents(objects) if objects else None
        self._large = [each for each in captured.large if not (checked and checked.has(each))]

    def is_current(self) -> bool:
        return self.has_same_variables() and self._program == self._version()

    def has_same_variables(self) -> bool:
        if self._contents is not None:
            self.captured.count_checks(_large_checks, self._large)
            if not self._contents.is_same():
                return False
        if self.changes.counts and not self.changes.is_same():
            return False
        return self._is_checked or self.captured.is_same()

    def warn_if_calls_wait(self, client: Session, name: str) -> None:
        """Call this before a new registration replaces this one under a public name."""
        headers = {call.header for call in client.calls.channel.table.unfinished.copy().values()}
        pending = [each.name for each in map(pb.CallHeader.FromString, headers) if not each.options.detached]
        if name in pending and not self.has_same_variables():
            program_warnings.warn(
                f"the variables of {name} have changed, and its calls that still wait may see the new "
                "values, because they refer to it by name: pass such values as arguments"
            )

    def missing(self, code: ReachedCode) -> ReachedCode:
        """Return the code that the function's pickle lacks."""
        return missing_in(self.captured, self.pickled_code, code)

    @functools.cached_property
    def fingerprint(self) -> str:
        """The hash of what the function does."""
        return fingerprint_of(self.captured)


class Registration:
    """Registers a Python function when it is called.

    Without a public name, the name has a hash of the function's code. So different functions never replace
    each other.
    """

    def __init__(
        self,
        client: Session,
        function: Callable[..., Any],
        public_name: str | None,
        wrap: Wrap,
        captured: Captured | None = None,
        kind: str = "",
        *,
        code: ReachedCode = frozenset(),
        checked: Captured | None = None,
        title: str = "",
    ) -> None:
        """`wrap` makes the function that executors run. `kind` is the kind of executor for other programs.

        `captured` is what the function refers to, if the caller checks that for changes.
        `code` is further code for the arguments. For `checked` see `Snapshot`. A private name begins with
        `title`, by default with the function's own name.
        """
        self.title = public_name or title or qualified_name(function)
        check_callable(function, self.title)
        self._settings = function.settings if isinstance(function, Served) else NO_SETTINGS
        if self._settings != NO_SETTINGS:
            client.peer.require(Feature.SETTINGS, f"function {self.title!r}")
        self._client = client
        self.function = function
        self._public_name = public_name
        self.is_private = public_name is None
        self.is_sent_whole = self.is_private and not kind and self._settings == NO_SETTINGS
        """Whether its code is a part of each version that refers to it. Otherwise only its name is.

        Other executors may lack the packages of a kind. A batch or a `setup` needs one name for all callers.
        """
        self._wrap = wrap
        self._kind = kind
        self._captured = captured
        self._code = code
        self._checked = checked
        self._versions = BoundedDict[ReachedCode, Registration](MAX_VERSIONS)
        """The versions with further code."""
        self.result_code: set[Any] = set()
        """The program's functions and classes that its results may contain."""
        self._recursive_name = ""
        """The name of a function that refers to itself. Its code contains the name, so that has no hash."""
        self._message: cb.Function | None = None
        """The latest message. A renewal sends it again."""
        self._large: list[Piece] = []
        self._calls_with_body = 0
        self._snapshot: Snapshot | None = None
        self._needs: Needs = {}
        """The shared values and unnamed functions that the message refers to."""
        self._name = ""
        self._holds: Sequence[Hold | None] = ()
        self._renewal: int | None = None
        """`Renewals.number` when the present version was registered; None before."""
        self._is_pickling = False
        self._lock = new_reentrant_lock()

    def for_call(self) -> CallTarget:
        """Return the present version, with its body unless it is registered. Raises as `register` does."""
        if self._is_registered():
            return self._target(self._name, b"")
        with self._lock:
            if self._message is None or not self._is_current():
                self._message = self._build()
            if not self._calls_with_body:
                return self.registered()
            self._calls_with_body -= 1
            self._holds = self._upload_parts(self._message)
            return self._target(self._message.name, self._message.body)

    def _register_again(self, *held: object) -> None:
        """Register the function for a group that has lost it. The arguments keep the values of a version."""
        self.registered()

    def _target(self, name: str, body: bytes) -> CallTarget:
        return CallTarget(name, body, functools.partial(self._register_again, self._holds, self._needs))

    @property
    def snapshot(self) -> Snapshot:
        """The state of the program at the latest `for_call` or `register`."""
        assert self._snapshot is not None
        return self._snapshot

    def target_for(self, code: ReachedCode, *, may_send_body: bool) -> CallTarget | None:
        """Return a version that has the code of some arguments; None if the latest one has it.

        Call `for_call` or `register` first. Raises as they do.
        """
        if not (missing := self.snapshot.missing(code)):
            return None
        is_reusable = not any(type(each) is WholeArgument for each in missing)
        with self._lock:
            if (
                self._settings.replicas and is_reusable
            ):  # each version runs its `setup` on executors of its own
                missing = missing.union(*self._versions)
            if (version := self._versions.get(missing)) is None:
                version = self.version_with(missing, checked=self.snapshot.captured)
                if is_reusable:
                    self._versions[missing] = version
        return version.target(may_send_body=may_send_body)

    def version_with(self, code: ReachedCode, checked: Captured | None = None) -> Registration:
        """Return a new registration of the function, with further code. For `checked` see `Snapshot`."""
        return Registration(
            self._client, self.function, None, self._wrap, kind=self._kind,
            code=code, checked=checked, title=self.title,
        )  # fmt: skip

    def target(self, *, may_send_body: bool) -> CallTarget:
        """Return the present version. Raises as `register` does."""
        return self.for_call() if may_send_body else self.registered()

    def _is_registered(self) -> bool:
        return (
            self._snapshot is not None
            and self._snapshot.is_current()
            and self._client.router.renewals.number == self._renewal
        )

    def register(self) -> str:
        """Register the function if that is due, and return its name. Raises as `registered` does."""
        return self.registered().name

    def registered(self) -> CallTarget:
        """Register the function if that is due, and return that version.

        Raises BadMessageError, RefusedError, TimedOutError, NotRunningError.
        """
        renewals = self._client.router.renewals
        number = renewals.number
        if self._is_registered():
            return self._target(self._name, b"")
        with self._lock:
            if self._is_pickling:  # pickling the function asks for its own name
                self._recursive_name = self._recursive_name or self._generated(os.urandom(16).hex())
                return CallTarget(self._public_name or self._recursive_name, b"", None)
            if self._message is None or not self._is_current():
                self._message = self._build()
            elif self._snapshot is not None:
                self._is_pickling = True  # this function may be one of the remote ones
                try:
                    for remote in self._snapshot.captured.remote:  # the group may have lost them, too
                        if remote.is_sent_by_name:
                            _ = remote.name
                finally:
                    self._is_pickling = False
            message = self._message
            holds = self._upload_parts(message)
            if message.replicas:
                message.owner = nesting.program_of_calls() or self._client.calls.program
            holds.append(self._client.register_message(message))
            self._name, self._holds, self._renewal = message.name, holds, number
            self._calls_with_body = 0
            if self._public_name is not None:
                renewals.by_name[message.name] = self.register
            return self._target(self._name, b"")

    def _upload_parts(self, message: cb.Function) -> list[Hold | None]:
        """Upload the source files and large variables that the store lacks, and return their holds."""
        client = self._client
        keys = {FUNCTIONS + name for name in (message.program, *(piece.name for piece in self._large))}
        # The other parts of earlier versions are dropped first, because the new ones may need their space.
        client.latest_parts = [
            hold for hold in (*client.latest_parts, *self._holds) if hold and hold.key in keys
        ]
        self._holds = ()
        holds = [client.register_program(message), *map(client.register_piece, self._large)]
        client.latest_parts = [*filter(None, holds)]
        return holds

    @property
    def fingerprint(self) -> str:
        """The hash of what the function does; "" if it has a public name."""
        if not self.is_private:
            return ""
        if self._is_current():
            return self.snapshot.fingerprint
        return fingerprint_of(captured_with(self.function, self._code))

    def _is_current(self) -> bool:
        return self._snapshot is not None and self._snapshot.is_current()

    def _build(self) -> cb.Function:
        if self._snapshot is not None and not self.is_private:
            self._snapshot.warn_if_calls_wait(self._client, self.title)
        captured = self._captured or captured_with(self.function, self._code)
        snapshot = Snapshot(
            self._client, self.function, captured, self._captured or self._checked, is_built=True
        )
        met: list[Any] = []
        self._recursive_name = ""  # each version needs a name of its own
        may_split = self.is_private and self._client.peer.splits_code
        large: list[Piece] | None = [] if may_split else None
        self._is_pickling = True
        token = noted.set(needs := Needs())
        try:
            message = build_function(
                self._wrap(self.function),
                self.title,
                snapshot.captured,
                expires=self.is_private,
                large=large,
                surroundings=self._client.environment.surroundings(),
                code=self._code,
                changes=snapshot.changes,
                met=met,
            )
        finally:
            noted.reset(token)
            self._is_pickling = False
        message.kind = self._kind
        self._large, self._needs, self._renewal = large or [], needs, None
        message.batch_size, message.batch_wait_s, message.replicas = self._settings[:3]
        if message.replicas and (left_out := sources.current().left_out):
            _warn_once(left_out[0], len(left_out))
        body = message.body
        is_small = may_split and len(body) < BATCH_BYTES and not large
        is_small &= self._settings == NO_SETTINGS
        self._calls_with_body = CALLS_WITH_BODY if is_small and not self._recursive_name else 0
        if self.is_private:
            message.name = self._recursive_name or self._generated(
                hashlib.sha256(body).hexdigest(), _code_hash(captured)
            )
        self._snapshot, self._captured = snapshot, None
        snapshot.pickled_code.update(met)
        self._versions.clear()
        self.result_code.update(in_results(snapshot.captured))
        return message

    def _generated(self, digest: str, code: str = "") -> str:
        key = own_process_key(self._client.environment.surroundings())
        name = generated_name(self.title, digest, key, code)
        if self._settings == NO_SETTINGS:
            return name
        return private_name(name, self._settings._replace(program=self._client.calls.program))


def _code_hash(captured: Captured) -> str:
    """Return a hash of the code that a function reaches. Versions with the same one share their run time."""
    codes = sorted({(each.__code__.co_firstlineno, each.__code__.co_code) for each in captured.functions})
    return hashlib.sha256(repr(codes).encode()).hexdigest()


class MapVersions:
    """The versions of a map's function. Each has the code of all items so far, so they can share blocks."""

    def __init__(self, registration: Registration, first: CallTarget, *, may_send_body: bool) -> None:
        self.latest = first
        self._registration = registration
        self._snapshot = registration.snapshot
        self._may_send_body = may_send_body
        self._code: ReachedCode = frozenset()

    def target_for(self, code: ReachedCode) -> CallTarget:
        """Return the version for an item: `latest`, or one of its own. Raises as `Registration.register`."""
        if (missing := self._snapshot.missing(code)) <= self._code:
            return self.latest
        if len(both := self._code | missing) > MAX_VERSIONS or any(type(e) is WholeArgument for e in missing):
            return self._version_with(code)
        self.latest, self._code = self._version_with(both), both
        return self.latest

    def _version_with(self, code: ReachedCode) -> CallTarget:
        registration, captured = self._registration, self._snapshot.captured
        is_same = registration.snapshot is self._snapshot and captured.is_same()
        if is_same and ChangeCounts(captured).counts.items() <= self._snapshot.changes.counts.items():
            return registration.target_for(code, may_send_body=self._may_send_body) or self.latest
        program_warnings.warn(
            f"the variables of {registration.title} have changed during a map, and an "
            "item has new functions or classes, so later items see the new values: pass the items as a list"
        )
        return registration.version_with(code).target(may_send_body=self._may_send_body)


@functools.cache
def _warn_once(first_file: str, count: int) -> None:
    log.warning(
        "Data files that are too large to be sent with a function: %d, such as %s. Other machines and "
        "importlib.resources lack them. `ray-sched deploy` sends all files.",
        count,
        first_file,
    )


class LatestFunctions:
    """Keeps the remote functions that `submit` and `map` have made most recently.

    A function that refers to other mutable objects than plain data is not kept: it is pickled for each call.
    """

    def __init__(self, make: Callable[[Any, Captured], Any]) -> None:
        """`make` returns the remote function of a Python function."""
        self._make = make
        self._latest: OrderedDict[Any, tuple[Any, Captured, int]] = OrderedDict()
        """Each remote function, what it refers to, and how many bytes its data takes."""
        self._bytes = 0
        self._lock = new_lock()

    def of(self, function: Any) -> Any:
        try:
            found = self._latest.get(function)
        except TypeError:  # the object has no hash
            return self._make(function, Captured(function))
        if found is not None and found[1].is_same():
            if found[1].is_constant:
                return found[0]
            if found[1].data is not None and found[1].data.is_same():
                found[1].count_checks(_large_checks, found[1].large)
                return found[0]
        captured = Captured(function)
        captured.count_checks(_large_checks, captured.large)
        remote = self._make(function, captured)
        with self._lock:
            if (outdated := self._latest.pop(function, None)) is not None:
                self._bytes -= outdated[2]
            if captured.data is not None:
                size = sum(sys.getsizeof(value) for _, value in captured.values if not is_code(value))
                size += captured.data.estimated_bytes()
                self._latest[function] = remote, captured, size
                self._bytes += size
            while len(self._latest) > MAX_LATEST or (
                self._bytes > MAX_LATEST_BYTES and len(self._latest) > 1
            ):
                self._bytes -= self._latest.popitem(last=False)[1][2]
        return remote


def qualified_name(function: Callable[..., Any]) -> str:
    if type(function) is FunctionType and (title := vars(function).get("ray_sched_title")):
        return str(title)
    named: Any = function if hasattr(function, "__qualname__") else type(function)
    return f"{getattr(named, '__module__', None) or 'builtins'}.{named.__qualname__}"
