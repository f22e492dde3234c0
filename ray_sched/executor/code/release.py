"""The release of an app, in an executor that runs nothing else.

The process gets the release's files and variables once, and keeps them. It calls the release's `setup`,
imports its modules, and runs the `setup` of each function. No program sends it variables, and no module is
reset between calls.
"""

from __future__ import annotations

import functools
import importlib
import mmap
import os
import re
import threading
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ray_sched.blobs.kept_mappings import kept_mappings
from ray_sched.code import variables
from ray_sched.core.catalog.function_settings import NO_SETTINGS
from ray_sched.core.catalog.releases import (
    DRAINING,
    SERVING,
    STARTING,
    ReleaseLoad,
    ReleasePhase,
    ReleaseTable,
    kind_of,
    pieces_prefix,
)
from ray_sched.errors import DeployError
from ray_sched.executor.code.django_tasks import declare_tasks, describe_project, set_up_django, task_modules
from ray_sched.executor.process.call_settings import CallSettings
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import LWW
from ray_sched.releases import declarations
from ray_sched.runtime import nesting
from ray_sched.runtime.around import with_around
from ray_sched.runtime.remote_errors import PACKAGE_FOLDER
from ray_sched.runtime.served import Served
from ray_sched.signatures.signature import signature_of
from ray_sched.wire.apps_pb2 import AppRelease, DeployedFunction, ReleaseFiles, ReleaseSettings
from ray_sched.wire.calls_pb2 import CallOptions
from ray_sched.wire.codec import parse

if TYPE_CHECKING:  # other executors do not need these modules
    from ray_sched.executor.code.release_copy import ReleaseCopy

SHORTEST_SECRET = 4
"""Shorter values of variables stay in errors, because they look like line numbers and parts of code."""
MAX_ERROR = 8000
"""The most characters of an error's text."""


class LoadedRelease:
    """The release that this executor runs.

    Args:
        kind: The executor's kind.
        table_key: The store key of the group's releases.
        copies: The folder for the files of the group's releases on this machine.
        on_change: Gets each new phase.
    """

    def __init__(
        self, kind: str, table_key: str, copies: Path, on_change: Callable[[ReleaseLoad], None]
    ) -> None:
        self.kind = kind
        self.functions: dict[str, Callable[..., Any]] = {}
        """The release's functions by name, as executors call them."""
        self.threads: dict[str, int] = {}
        """The `threads` of the functions that have more than one."""
        self.needs_recycling = False
        self.may_load = threading.Event()
        """Set when the process is prepared for the user's code."""
        self._table_key = table_key
        self._copies = copies
        self._copy: ReleaseCopy | None = None
        self._on_change = on_change
        self._settings = ReleaseSettings()
        self._described: tuple[bytes, ...] = ()
        self._calls = 0
        self._is_first = False
        """Whether the release is still starting, so that the Scheduler waits for this executor."""

    def load(
        self,
        kvs: KvsClient,
        settings: CallSettings,
        unlocked: AbstractContextManager[object],
    ) -> bool:
        """Load the release into this process. Return whether it is ready for calls."""
        with unlocked:
            self.may_load.wait()
        try:
            table = ReleaseTable(kvs.get_bytes(self._table_key))
            release = self._enter(table, kvs, unlocked)
            settings.follow_variables()  # BLAS may have been loaded before the release's variables were set
            with unlocked:
                declared = self._import(_of_other_apps(table, release))
                _set_up([each.function for each in declared.values()])
                calls = self._calls_of(declared)
                django = describe_project() if self._is_first else None
            self._check_memory()
            self._described = tuple(_described(name, each) for name, each in declared.items())
        except BaseException as error:  # it is the user's code
            text = explained(error, self._settings.env) + (self._copy.hint(error) if self._copy else "")
            self._on_change(ReleaseLoad(ReleasePhase.BROKEN, error=text))
            return False
        self.functions = calls
        for name, each in declared.items():
            if (threads := CallOptions.FromString(each.options).threads or self._settings.threads) > 1:
                self.threads[name] = threads
        self._on_change(ReleaseLoad(ReleasePhase.READY, self._described, django=django))
        return True

    def leave(self) -> None:
        """Give up the release's files when the executor stops. They stay for one that replaces it."""
        if self._copy is not None and not self.needs_recycling:
            self._copy.leave()

    def _enter(
        self, table: ReleaseTable, kvs: KvsClient, unlocked: AbstractContextManager[object]
    ) -> AppRelease:
        from ray_sched.executor.code.release_copy import ReleaseCopy

        release = next((each for each in table.all if kind_of(each) == self.kind), None)
        stored = None if release is None else kvs.get_bytes(release.files)
        if release is None or stored is None:
            raise DeployError("the key-value store does not have the release: deploy it again")
        self._settings = release.settings
        self._is_first = release.state == STARTING
        variables.set_on_executor = None
        fetch = functools.partial(_fetch, kvs, pieces_prefix(self._table_key))
        files = parse(ReleaseFiles, stored)
        if self._settings.requirements:  # the packages of the deploying program would hide the release's
            files.ClearField("package_path")
        self._copy = ReleaseCopy(files, self._copies, release.request, fetch)
        running = table.in_state(STARTING, SERVING, DRAINING)
        with unlocked:
            self._copy.remove_others({each.request for each in running})
            self._copy.make()
        self._set_variables()
        self._copy.enter()
        nesting.release = self.kind
        return release

    def _set_variables(self) -> None:
        os.environ.update(self._settings.env)
        if self._settings.django:
            os.environ["DJANGO_SETTINGS_MODULE"] = self._settings.django
        time.tzset()

    def _import(self, is_of_other_app: Callable[[str], bool]) -> dict[str, declarations.Declared]:
        """Return the functions of the release's modules, except for those imported from another app."""
        modules, named = self._settings.modules, set[str]()
        declarations.collected = collected = dict[str, declarations.Declared]()
        try:
            if self._settings.setup:
                Served(print, _named(self._settings.setup), NO_SETTINGS).set_up()
            with nesting.importing():
                if self._settings.django:
                    set_up_django()
                for module in modules or task_modules():
                    importlib.import_module(module)
                    named.add(module)
                declare_tasks()
        finally:
            declarations.collected = None
        for name in [name for name, each in collected.items() if each.module not in named]:
            if is_of_other_app(name):
                del collected[name]
        prefixes = tuple(f"{module}." for module in modules) or ""
        own = {name: each for name, each in collected.items() if f"{each.module}.".startswith(prefixes)}
        if not own and not modules:
            raise DeployError(
                "no installed app has a task with the backend ray_sched.django.Backend: check TASKS"
            )
        if not own:
            raise DeployError(f"no function has the decorator @ray_sched.function in {', '.join(modules)}")
        for name, each in own.items():
            self._check_kind(name, each)
            handler = CallOptions.FromString(each.options).on_failure.function
            if handler in collected and handler not in own:
                raise DeployError(
                    f"function {name!r} has the on_failure {handler!r}: deploy the module "
                    f"{collected[handler].module}, too. For a function of another app, pass its name."
                )
        declarations.deployed = frozenset(own)
        return own

    def _calls_of(self, declared: Mapping[str, declarations.Declared]) -> dict[str, Callable[..., Any]]:
        """Return the functions as executors call them. Each `setup` must have run."""
        if not self._settings.around:
            return {name: each.as_call(each.function) for name, each in declared.items()}
        with nesting.importing():
            around = _named(self._settings.around)
        return {
            name: each.as_call(with_around(_without_setup(each.function), around))
            for name, each in declared.items()
        }

    def _check_kind(self, name: str, declared: declarations.Declared) -> None:
        if declared.kind not in ("", self._settings.kind):
            raise DeployError(
                f"function {name!r} requires the executor kind {declared.kind!r}: deploy its module as an "
                f"app of its own, with --kind {declared.kind}"
            )

    def _check_memory(self) -> None:
        if 0 < self._settings.max_memory <= (used := _resident_bytes()):
            raise DeployError(f"the executor uses {used / 1e6:,.0f} MB before any call: raise --max-memory")

    def count(self, calls: int) -> None:
        """Count calls that have run, and set `needs_recycling` if the executor has to be replaced."""
        self._calls += calls
        most_calls, most_bytes = self._settings.max_calls, self._settings.max_memory
        if 0 < most_calls <= self._calls or (most_bytes and _resident_bytes() > most_bytes):
            self.needs_recycling = True
            self._on_change(ReleaseLoad(ReleasePhase.WORN, self._described))


def _of_other_apps(table: ReleaseTable, release: AppRelease) -> Callable[[str], bool]:
    """Return a test of whether a function belonged to another app when a release was deployed."""
    if release.state == STARTING:
        others = {each.name for other, each in table.functions(SERVING) if other.app != release.app}
        return lambda name: name in others
    own = {each.name for each in release.functions}
    return lambda name: name not in own


def _fetch(kvs: KvsClient, prefix: str, hashes: Sequence[bytes]) -> dict[bytes, bytes]:
    keys = {prefix + hash.hex(): hash for hash in hashes}
    return {keys[key]: found.value for key, found in kvs.get_many(keys).items() if isinstance(found, LWW)}


def _named(path: str) -> Any:
    """Import MODULE:FUNCTION."""
    module, _, name = path.partition(":")
    return attrgetter(name)(importlib.import_module(module))


def _without_setup(function: Any) -> Any:
    return Served(function.__wrapped__, None, function.settings) if isinstance(function, Served) else function


def _set_up(functions: list[Any]) -> None:
    """Run each `setup` once."""
    served = [each for each in functions if isinstance(each, Served)]
    for position, each in enumerate(served):
        if not any(map(each.share_setup, served[:position])):
            each.set_up()


def _described(name: str, declared: declarations.Declared) -> bytes:
    settings = declared.function.settings if isinstance(declared.function, Served) else NO_SETTINGS
    options = CallOptions.FromString(declared.options)
    options.ClearField("threads")  # a waiting job must not take it to a release that is not thread-safe
    return DeployedFunction(
        name=name,
        signature=signature_of(declared.as_call(declared.function)),
        options=options.SerializeToString(),
        batch_size=settings.batch_size,
        batch_wait_s=settings.batch_wait_s,
        replicas=settings.replicas,
        schedules=declared.schedules,
        queue=declared.queue,
    ).SerializeToString()


def explained(error: BaseException, env: Mapping[str, str]) -> str:
    """Return the traceback of an error in the user's code, with `$NAME` for the value of each variable."""
    if isinstance(error, DeployError):
        return str(error)
    trace = traceback.TracebackException.from_exception(error)
    hidden = (PACKAGE_FOLDER, "<frozen importlib", importlib.__file__)
    trace.stack[:] = [frame for frame in trace.stack if not frame.filename.startswith(hidden)]
    text = "".join(trace.format()).rstrip()
    names = {value: name for name, value in env.items() if len(value) >= SHORTEST_SECRET}
    names |= {repr(value)[1:-1]: name for value, name in names.items()}
    if names:
        values = "|".join(map(_pattern_of, sorted(names, key=len, reverse=True)))
        text = re.sub(values, lambda found: f"${names[found[0]]}", text)
    return text[-MAX_ERROR:].encode(errors="replace").decode()


def _pattern_of(value: str) -> str:
    """Return the pattern that finds a value. A short one, such as "conf", must be a whole word."""
    return re.escape(value) if len(value) >= 2 * SHORTEST_SECRET else rf"(?<!\w){re.escape(value)}(?!\w)"


def _resident_bytes() -> int:
    kept_mappings.clear()  # their pages would count
    return int(Path("/proc/self/statm").read_bytes().split()[1]) * mmap.PAGESIZE
