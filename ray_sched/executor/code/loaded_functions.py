"""The functions that an executor has loaded.

A function is stored at the store key `funcs/<name>`, as a serialized `Value` or as a bare pickle. It is a
callable, or a tuple `(cls, args)`: then the executor creates `cls(library, *args)` once, and calls its method
`run`. This object keeps its state from call to call. So does a function of a Cloudburst client. Other
functions start each call with fresh objects: see `fresh_functions.py`.

A function with `setup` keeps its state, too. It usually has executors of its own (`nameless_release.py`).
Elsewhere, its first call runs the `setup`.
"""

from __future__ import annotations

import copy
import gc
import sys
import time
from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from types import FunctionType, MethodType
from typing import Any, Final, cast

from ray_sched.code import sources
from ray_sched.code.function_code import UNAVAILABLE
from ray_sched.code.namespaces import Loader, Namespace, SentVariables
from ray_sched.code.source_lines import lines_at, with_lines
from ray_sched.core.bounded_dict import BoundedDict
from ray_sched.core.catalog.function_settings import NO_SETTINGS
from ray_sched.core.catalog.registry import FUNCTIONS, is_private
from ray_sched.errors import (
    BadMessageError,
    FunctionNotFoundError,
    OtherPythonError,
    RaySchedError,
    StoreDownError,
)
from ray_sched.executor.cloudburst.stateless import is_stateless
from ray_sched.executor.code.fresh_functions import fresh
from ray_sched.executor.code.mirror import CannotShareError, FunctionVariables, Mirror
from ray_sched.executor.code.program_modules import LoadedProgram, LoadedPrograms
from ray_sched.executor.process.process_settings import use_log_levels
from ray_sched.executor.run.invocation import is_plain, served_of
from ray_sched.executor.run.typed_calls import FunctionTypes, types_of
from ray_sched.kvs.lattices import Lattice
from ray_sched.kvs.objects import payload_of
from ray_sched.runtime import nesting
from ray_sched.runtime.remote_errors import describe, kind_of
from ray_sched.runtime.served import Served
from ray_sched.serialization import unpickling
from ray_sched.serialization.values import from_value, manager_hint, stored_value
from ray_sched.wire import cloudburst_pb2 as cb

UNPINNED_LIMIT: Final = 100
"""How many functions without a pin are kept at first. The least recently called one is removed first.

Many functions are called only once, and each may hold on to memory.
"""
MAX_UNPINNED: Final = 10_000
"""The limit grows by one whenever a removed function is needed again, up to this number."""
UNPINNED_BYTES: Final = 1 << 28
"""The limit for the size of the functions without a pin. The latest one is always kept."""
COLLECTED_BYTES: Final = 1 << 21
"""Removing a function whose pickle has this size is worth a garbage collection."""
COLLECTING_SHARE: Final = 0.02
"""A smaller version may have loaded much. Collecting such versions takes at most this share of the time."""
LAST_CODE: Final = 2**64
"""A time of registration that is later than that of any call."""
UNCHECKED: Final = -1
"""A time of registration that is earlier than that of any call, so the next call reads the function."""
OTHER_VERSION: Final = (
    "; it was pickled by another version of Python or cloudpickle: add a Cloudburst executor, or register "
    "it again with Python {}.{} and cloudpickle 2 or later"
).format(*sys.version_info)
_SIGNS_OF_OTHER_VERSION: Final = "module 'cloudpickle", "TypeError: code()", "OtherPythonError"
"""The errors of a pickle that names a part of an old cloudpickle, or has the code of another Python."""


class LoadError(RaySchedError):
    """A function cannot be loaded. `summary` says why, without text from user code."""

    summary = ""
    is_cloudburst = False
    """True if a Cloudburst client has registered the function."""


class OtherPythonLoadError(LoadError, OtherPythonError):
    """A function needs bytecode of another Python."""


@dataclass(frozen=True)
class LoadedFunction:
    body: bytes
    call: Callable[..., Any] | None
    """The callable; None until the function is needed."""
    program: LoadedProgram | None
    code: int = 0
    """When this version was registered, or an earlier time: see `FunctionCall.code`."""
    library: object = None
    """The function's first argument."""
    variables: FunctionVariables | None = None
    """Those of the program. Its other functions may have other values."""
    data_bytes: int = 0
    """The size of its large variables, which are not in `body`."""
    needs: Sequence[str] = ()
    """The store keys of its large variables and shared values, as in its `Value`."""
    is_usual: bool = False
    is_cloudburst: bool = False
    """Whether a Cloudburst client has registered it."""
    is_stateless: bool = False
    """True if it `is_cloudburst`, and certainly keeps no state."""
    run: str = ""
    """The `sources.namespace` of the program that has sent it; "" if it keeps no state."""
    lines: Sequence[cb.SourceLines] = ()
    version: unpickling.Version | None = None
    annotation_names: Mapping[str, bytes] = field(default_factory=dict)
    """The pickled variables that the function's annotations name, as in its `Value`."""
    types: dict[bool, FunctionTypes | None] = field(default_factory=dict)
    """The function's types, by whether a DAG gives it batches. The first HTTP call makes them."""
    checked_code: int = 0
    """What `code` was before it became `UNCHECKED`."""

    @cached_property
    def size_bytes(self) -> int:
        return len(self.body) + self.data_bytes

    @cached_property
    def spreads(self) -> bool:
        """Whether the items of a tuple are arguments of their own."""
        return self.call is not None and not is_plain(self.call)

    def is_replaced_by(self, new: LoadedFunction) -> bool:
        """Return whether the program has changed this function's variables or code before it sent another."""
        if self.variables is None or new.variables is None or new.variables.sent.is_from_executor:
            return False
        (run, _, number), (new_run, _, new_number) = self.run.partition("."), new.run.partition(".")
        if run != new_run or not (number and new_number) or self.variables.sent.is_from_executor:
            return False
        if number != new_number:
            return int(number) < int(new_number)
        counts = self.variables.sent.counts
        return any(count > counts.get(place, count) for place, count in new.variables.sent.counts.items())


class Functions:
    """Loads functions from the key-value store.

    Only the thread that holds the executor's lock may use it, except for `names`, `needs`, `is_stale`
    and `loading_since`.
    """

    def __init__(
        self,
        read: Callable[[str], Lattice | None],
        library: object,
        programs: LoadedPrograms | None = None,
        cloudburst_library: object = None,
        unpinned_limit: int = UNPINNED_LIMIT,
    ) -> None:
        """Without `programs`, functions use the modules of this process.

        Functions that Cloudburst clients have registered get the `cloudburst_library`.
        """
        self._read = read
        self._library = library
        self._cloudburst_library = cloudburst_library
        self._programs = programs
        self._unpinned_limit = unpinned_limit
        self._pinned: dict[str, LoadedFunction] = {}
        self._others: OrderedDict[str, LoadedFunction] = OrderedDict()
        self._removed = BoundedDict[str, None](MAX_UNPINNED)
        """The latest functions for which there was no capacity."""
        self._collect_at = 0.0
        self._depth = 0
        """That of the latest call."""
        self._key_in_release: Callable[[str], str] | None = None
        """In an executor that is dedicated to functions with `setup`: returns a function's store key."""
        self.loading_since: float | None = None
        """When the function that is being loaded began to run its own code, on the monotonic clock."""
        self.on_stateless: Callable[[dict[str, int]], None] = lambda stateless: None
        """Gets `ThreadStatus.stateless` when that may have changed."""

    def names(self) -> list[str]:
        """Return the functions that were loaded from the store."""
        pinned = [name for name, loaded in self._pinned.copy().items() if loaded.code != LAST_CODE]
        return [*pinned, *self._others.copy()]

    def has_public(self) -> bool:
        """Return whether a function is loaded that other programs can call. Any thread may call this."""
        return not all(map(is_private, self.names()))

    def needs(self) -> dict[str, Sequence[str]]:
        """Return the `needs` of the unnamed functions without a pin that have any."""
        return {
            name: each.needs for name, each in self._others.copy().items() if each.needs and is_private(name)
        }

    def remove(self, names: Iterable[str]) -> None:
        """Free functions without a pin."""
        if [name for name in names if self._others.pop(name, None)]:
            self._collect([COLLECTED_BYTES])

    def is_stale(self, name: str, body: bytes) -> bool:
        """Return whether the function is loaded with a different body."""
        loaded = self._pinned.get(name) or self._others.get(name)
        return loaded is not None and loaded.body != body

    def get(self, name: str, code: int = 0, body: bytes = b"", depth: int = 0) -> Callable[..., Any]:
        """Return the callable of the function that `enter` returns."""
        return cast(Callable[..., Any], self.enter(name, code, body, depth).call)

    def enter(self, name: str, code: int, body: bytes, depth: int) -> LoadedFunction:
        """Return a function, and give the process its program, and its variables for a call of this depth.

        The function is loaded if it is missing, or older than the registration `code`. If the call has a
        `body`, that is used. Raises CannotShareError, and as `pin` does.
        """
        self._depth = depth
        loaded = self._pinned.get(name) or self._others.get(name)
        if loaded is None or loaded.call is None or loaded.code < code:
            loaded = (
                self._load(name, body) if body and is_private(name) else self._renewed(name, loaded, code)
            )
            if self._key_in_release is not None:
                self._add_to_release(name, loaded)
            elif name in self._pinned:
                self._set_pinned(name, loaded)
            else:
                self._keep(name, loaded)
        elif name in self._others:
            self._others.move_to_end(name)
        if self._programs is not None:
            self._programs.enter(loaded.program)
        if (version := loaded.version) and (
            version.is_spent
            or ((variables := loaded.variables) and not variables.mirror.is_applied(variables, depth))
        ):
            loaded = self._updated(name, loaded)
        if loaded.run and sources.given is not None and sources.given.run != loaded.run:
            sources.given = sources.given._replace(run=loaded.run)  # for the functions that this one sends
        return loaded

    def _updated(self, name: str, loaded: LoadedFunction) -> LoadedFunction:
        """Give a function its variables. Load it again if it has objects of theirs that are replaced."""
        assert loaded.call is not None and loaded.version is not None
        if not loaded.version.is_spent and (variables := loaded.variables) and self._programs:
            try:
                update = variables.mirror.apply(variables, self._depth, self._programs.check_variables)
            except CannotShareError:
                if not variables.can_run_alone():
                    raise
            else:
                variables.mirror.complete(update)
                served = served_of(loaded.call)
                keeps_state = isinstance(loaded.call, MethodType) or (served and served.setup)
                if keeps_state or not (update.has_replaced and variables.has_defaults):
                    return loaded
        new = replace(self._load(name, loaded.body), code=loaded.code, checked_code=loaded.checked_code)
        (self._pinned if name in self._pinned else self._others)[name] = new
        return new

    def keep_for_good(self, key_of: Callable[[str], str]) -> None:
        """Read each function from the store key that `key_of` returns. No registration replaces it."""
        self._key_in_release = key_of

    def _add_to_release(self, name: str, new: LoadedFunction) -> None:
        if (served := served_of(new.call)) is not None:
            for other in self._pinned.values():
                served.share_setup(served_of(other.call))
        self._pinned[name] = replace(new, code=LAST_CODE)

    def is_set_up(self, name: str) -> bool:
        """Return whether a function of the release is loaded, and its `setup` has succeeded."""
        if (loaded := self._pinned.get(name)) is None:
            return False
        return (served := served_of(loaded.call)) is None or served.is_set_up

    def deploy(self, functions: Mapping[str, Callable[..., Any]]) -> None:
        """Keep the functions of a release for good. No registration replaces them."""
        assert self._programs is not None
        for name, call in functions.items():
            is_usual = not hasattr(call, "is_async")
            self._pinned[name] = LoadedFunction(
                b"", call, self._programs.current, LAST_CODE, self._library, is_usual=is_usual
            )

    def is_usual(self, name: str, code: int) -> bool:
        """Return whether a function is loaded, and can run many items without `enter` in between."""
        loaded = self._pinned.get(name) or self._others.get(name)
        return loaded is not None and loaded.is_usual and loaded.code >= code

    def is_cloudburst(self, name: str) -> bool:
        """Return whether a function is loaded, and a Cloudburst client has registered it."""
        loaded = self._pinned.get(name) or self._others.get(name)
        return loaded is not None and loaded.is_cloudburst

    def types_of(
        self, name: str, takes_batches: bool, slowly: Callable[[], AbstractContextManager[object]]
    ) -> FunctionTypes | None:
        """Return the annotated types of the function that `get` has just returned.

        Building them is slow, and happens once, inside the context manager `slowly()`.
        """
        loaded = self._pinned.get(name) or self._others[name]
        if takes_batches not in loaded.types:
            with slowly():
                loaded.types[takes_batches] = types_of(loaded.call, _annotation_names(loaded), takes_batches)
        return loaded.types[takes_batches]

    def _keep(self, name: str, new: LoadedFunction) -> None:
        """Keep a function without a pin, and remove those for which there is no more capacity."""
        if name in self._removed:
            del self._removed[name]
            self._unpinned_limit = min(self._unpinned_limit + 1, MAX_UNPINNED)
        has_old_modules = self._remove_old_versions(new)
        candidates = self._others.items() if new.variables else ()
        replaced = [other for other, loaded in candidates if loaded.is_replaced_by(new)]
        has_old_modules |= any(self._others[other].run != new.run for other in replaced)
        sizes = [self._others.pop(other).size_bytes for other in replaced]
        self._others[name] = new
        size = sum(loaded.size_bytes for loaded in self._others.values())
        while len(self._others) > self._unpinned_limit or (size > UNPINNED_BYTES and len(self._others) > 1):
            removed = next(iter(self._others))
            sizes.append(self._others.pop(removed).size_bytes)
            size -= sizes[-1]
            self._removed[removed] = None
        if sizes or has_old_modules:
            self._collect([COLLECTED_BYTES] if has_old_modules else sizes)

    def _collect(self, sizes: Sequence[int]) -> None:
        """Free removed functions of these sizes: they and their global variables refer to each other."""
        if sum(sizes) >= COLLECTED_BYTES or time.monotonic() >= self._collect_at:
            began_s = time.thread_time()
            gc.collect()
            self._collect_at = time.monotonic() + (time.thread_time() - began_s) / COLLECTING_SHARE

    def _remove_old_versions(self, new: LoadedFunction) -> bool:
        """Remove the functions of earlier versions of a program's modules. Return whether there were any.

        The most recently used version stays, because its calls may still alternate with the new ones.
        """
        if new.program is None or not new.program.tops:
            return False
        versions = {
            name: loaded.program.imports
            for name, loaded in self._others.items()
            if loaded.program and loaded.program.tops and loaded.program.imports is not new.program.imports
        }
        latest = next(reversed(versions.values()), None)
        names = [name for name, imports in versions.items() if imports is not latest]
        for name in names:
            del self._others[name]
        return bool(names)

    def version_of(self, name: str) -> unpickling.Version | None:
        """Return the version of the function that `get` has just returned."""
        loaded = self._pinned.get(name) or self._others.get(name)
        return None if loaded is None else loaded.version

    def library_of(self, name: str) -> object:
        """Return what a loaded function gets as its first argument."""
        return (self._pinned.get(name) or self._others[name]).library

    def pin(self, name: str, *, keeps_state: bool = False) -> None:
        """Load the current version of the function, and keep it until `unpin`.

        Loading is put off until the first call if the function cannot share the process with its present
        calls, or if the import may need a `setup`. A function of a Cloudburst client keeps its state if it
        has not changed, and so does any function with `keeps_state`.

        Raises FunctionNotFoundError, LoadError, or an error of the key-value store.
        """
        loaded = self._pinned.get(name) or self._others.get(name)
        if loaded is None or not (loaded.is_cloudburst or keeps_state) or not self._is_current(name, loaded):
            loaded = self._load_pinned(name)
        self._set_pinned(name, loaded)
        self._others.pop(name, None)

    def _set_pinned(self, name: str, loaded: LoadedFunction) -> None:
        self._pinned[name] = loaded
        stateless = {name: each for name, each in self._pinned.items() if each.is_stateless}
        self.on_stateless({name: max(each.code, each.checked_code) for name, each in stateless.items()})

    def _load_pinned(self, name: str) -> LoadedFunction:
        body = self._stored(name)
        put_off = LoadedFunction(body, None, None, library=self._library)
        with suppress(BadMessageError):  # loading reports it
            # The calls of a function with `setup` usually go to its release, so it must leave no trace here.
            if stored_value(body).setup:
                return put_off
        try:
            return self._load(name, body)
        except CannotShareError:
            return put_off

    def unpin(self, name: str) -> None:
        self._pinned.pop(name, None)

    def explain(self, error: BaseException) -> None:
        """Add the program's folder to an error about a missing file: see `LoadedPrograms.explain`."""
        if self._programs is not None:
            self._programs.explain(error)

    def with_source(self, name: str, traceback: str) -> str:
        """Add the source lines that were sent with a function to a traceback."""
        loaded = self._pinned.get(name) or self._others.get(name)
        return with_lines(traceback, loaded.lines if loaded else ())

    def source_at(self, function: str, line: int) -> cb.SourceLines | None:
        """Return the source of code that was sent with the running call. Any thread may call this."""
        request = nesting.current_request()
        name = "" if request is None else request.function
        loaded = self._pinned.get(name) or self._others.get(name)
        return lines_at(loaded.lines if loaded else (), function, line)

    def _renewed(self, name: str, loaded: LoadedFunction | None, code: int) -> LoadedFunction:
        """Load a function that was registered again. If its body is the same, keep it with its state."""
        if loaded is not None and loaded.call is not None and loaded.code == UNCHECKED:
            loaded = replace(loaded, code=loaded.checked_code)
            if code <= loaded.code:
                return self._checked(name, loaded)
        if loaded is None or loaded.call is None or not self._is_current(name, loaded):
            loaded = self._load(name)
        return replace(loaded, code=code)

    def _checked(self, name: str, loaded: LoadedFunction) -> LoadedFunction:
        """Return the stored version of a function. The loaded one stays if that fails, as in `reload`."""
        with suppress(RaySchedError):
            if (body := self._stored(name)) != loaded.body:
                return replace(self._load(name, body), code=loaded.code)
        return loaded

    def check_at_next_call(self, names: Iterable[str]) -> None:
        """Have each of these functions compared with the store before it runs again."""
        for name in names:
            functions = self._pinned if name in self._pinned else self._others
            if (loaded := functions.get(name)) is not None and loaded.code not in (UNCHECKED, LAST_CODE):
                functions[name] = replace(loaded, code=UNCHECKED, checked_code=loaded.code)

    def _is_current(self, name: str, loaded: LoadedFunction) -> bool:
        lattice = self._read(FUNCTIONS + name)
        return lattice is not None and payload_of(lattice) == loaded.body

    def reload(self, name: str) -> None:
        """Load a function again that has changed. The old version stays if that fails.

        Raises as `pin` does.
        """
        if name in self._pinned:
            self._set_pinned(name, self._load_pinned(name))
        else:
            self._others.pop(name, None)

    def _stored(self, name: str) -> bytes:
        lattice = self._read(FUNCTIONS + name if self._key_in_release is None else self._key_in_release(name))
        if lattice is None:
            raise FunctionNotFoundError(f"no function {name!r} is registered")
        return payload_of(lattice)

    def _load(self, name: str, body: bytes = b"") -> LoadedFunction:
        body = body or self._stored(name)
        try:
            return self._loaded_from(name, body)
        except (CannotShareError, FunctionNotFoundError, StoreDownError):  # the call may be sent again
            raise
        except BaseException as error:
            # Imports, constructors and pickles run user code, which may raise anything.
            raise _load_error(name, body, error) from error
        finally:
            self.loading_since = None

    def _entered(self, value: cb.Value, sent: SentVariables) -> LoadedProgram | None:
        """Switch the process to the program of a function, and return it."""
        programs = self._programs
        if programs is None:
            return None
        program = programs.of(value, sent)
        programs.enter(program)
        if program is not None:
            use_log_levels(value.log_levels)
        return programs.current

    def _loaded_from(self, name: str, body: bytes) -> LoadedFunction:
        """Unpickle a function in its program."""
        value = stored_value(body)
        is_cloudburst = _is_cloudburst(value)
        library = self._cloudburst_library if is_cloudburst else self._library
        sent = SentVariables(value)
        program = self._entered(value, sent)
        self.loading_since = time.monotonic()
        mirror = None if program is None else program.imports.mirror
        if mirror is not None and self._key_in_release is not None:
            mirror.is_fixed = True
        made, version = self._object_in(value, sent, mirror, is_private=is_private(name))
        if self._programs is not None and program is not None and version is not None:
            initializer, mirror = self._programs.initializer, program.imports.mirror
            initializer.run(
                program.surroundings.initializer, mirror, sent.run, self._programs.check_variables
            )
            initializer.share_variables(version, mirror)
        call = self._callable(made, library, is_cloudburst)
        return LoadedFunction(
            body,
            call,
            program,
            library=library,
            variables=None if version is None else version.variables,
            data_bytes=value.data_bytes,
            needs=value.needs[:],
            is_usual=not hasattr(call, "is_async") and not sent.renews,
            is_cloudburst=is_cloudburst,
            is_stateless=is_cloudburst and _keeps_no_state(made),
            run=sent.run,
            lines=[*map(copy.deepcopy, value.lines)],  # a part of a message keeps all of it in memory
            version=version,
            annotation_names={**value.annotation_names},
        )

    def _callable(self, made: Any, library: object, keeps_state: bool) -> Callable[..., Any]:
        if isinstance(made, tuple) and len(made) == 2 and isinstance(made[0], type):
            cls, args = made
            given = args if isinstance(args, tuple) else (args,)
            method: Callable[..., Any] = cls(library, *given).run
            return method
        if not callable(made):
            raise BadMessageError(f"expected a function, got {type(made).__name__}")
        function: Callable[..., Any] = made
        if keeps_state:
            return function
        names = made.__code__.co_freevars if is_plain(made) and isinstance(made, FunctionType) else ()
        if "function" not in names:
            return fresh(made)
        # The client has put its function into another one: see `plain`.
        cell = (made.__closure__ or ())[names.index("function")]
        if not isinstance(served := cell.cell_contents, Served):
            made.function = cell.cell_contents = fresh(cell.cell_contents)
        elif served.setup is None:
            made.function = cell.cell_contents = Served(fresh(served.__wrapped__), None, served.settings)
        return function

    def _object_in(
        self, value: cb.Value, sent: SentVariables, mirror: Mirror | None, *, is_private: bool
    ) -> tuple[Any, unpickling.Version | None]:
        """Return the object in a function's message, and its version."""
        # The functions of Cloudburst clients share their classes, as cloudpickle has it.
        version = None if _is_cloudburst(value) else unpickling.Version(is_private)
        if not value.named:
            with unpickling.loading(version):
                return from_value(value), version
        try:
            with nesting.importing():
                return self._with_variables(value.named, sent, mirror, version), version
        except OtherPythonError:
            raise
        except (Exception, SystemExit):
            if (setup := _take_setup(value)) is not None:  # as for the models of Django
                Served(print, setup, NO_SETTINGS).set_up()
                return self._object_in(value, sent, mirror, is_private=is_private)
            # The program's modules cannot be imported here. Perhaps the function does not need all of them.
            value.named = b""
            copy = self._object_in(value, sent, mirror, is_private=is_private) if value.body else None
            if copy is None or getattr(copy[0], "__name__", "") == UNAVAILABLE:
                raise
            return copy

    def _with_variables(
        self, body: bytes, sent: SentVariables, mirror: Mirror | None, version: unpickling.Version | None
    ) -> Any:
        """Assign a function's variables, and unpickle it."""
        if version is None or not (sent.entries or sent.definitions):
            with unpickling.loading(version):
                return unpickling.load(body)
        if mirror is None or self._programs is None:  # in a local group, the modules are the program's own
            loader = Loader(sent, Namespace())
            loader.load_variables()
            return loader.load_function(body, version).obj
        return mirror.load(sent, body, version, self._depth, self._programs.check_variables)


def _annotation_names(loaded: LoadedFunction) -> dict[str, Any]:
    names = {}
    for name, pickled in loaded.annotation_names.items():
        with suppress(Exception), nesting.importing():  # its module may be missing here
            names[name] = unpickling.load(pickled)
    return names


def _is_cloudburst(value: cb.Value) -> bool:
    return not value.program and not value.sources


def _keeps_no_state(function: Any) -> bool:
    with suppress(Exception):  # the attributes of its objects may run user code
        return is_stateless(function)
    return False


def _load_error(name: str, body: bytes, cause: BaseException) -> LoadError:
    is_cloudburst = False
    hint = manager_hint(cause)
    with suppress(BadMessageError):
        is_cloudburst = _is_cloudburst(stored_value(body))
    if isinstance(cause, ModuleNotFoundError):
        hint = "; install it where the executors run"
    elif is_cloudburst and any(sign in describe(cause) for sign in _SIGNS_OF_OTHER_VERSION):
        hint = OTHER_VERSION
    kind = OtherPythonLoadError if isinstance(cause, OtherPythonError) else LoadError
    error = kind(f"function {name!r} cannot be loaded: {describe(cause)}{hint}")
    error.summary, error.is_cloudburst = f"it cannot be loaded ({kind_of(cause)}){hint}", is_cloudburst
    return error


def _take_setup(value: cb.Value) -> Any:
    """Remove a function's `setup` from its message, and return it if it can be imported."""
    pickled, value.setup = value.setup, b""
    with suppress(Exception), nesting.importing():
        return unpickling.load(pickled) if pickled else None
    return None
