"""Decides which dedicated executors get the calls of functions that have a `setup` but no app.

Such functions are deployed implicitly, as a *nameless release*: one version of their code, with executors
that run nothing else. A *private* function has a name that the client has generated.

1. Functions share a release if they come from one run of a program, have the same files and surroundings,
   import the same `setup`, and agree on the values of variables. Every other function has its own release.
2. A release has at most one version of a function. So new code of a name always gets new processes.
3. A function with a name has a release from its registration on. A new version *starts* until an executor has
   loaded it, and the old version serves meanwhile. Only the programs that have registered the function since
   then wait for the new version.
4. A private function has a release from its first call on. It loses the release when its calls have ended,
   if its program has ended or has defined the function anew. It keeps the release while a DAG with a
   public name calls it.
5. A release ends when it gets the calls of no function. It stays in the table until its executors have left.

The table is one value in the store, so a switch is one write.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Collection, Container, Iterable, Mapping
from typing import Final, NamedTuple

from ray_sched.config import Config
from ray_sched.core.catalog.function_settings import settings_in
from ray_sched.core.catalog.registry import FUNCTIONS, GENERATED_MARK, RUN, is_private
from ray_sched.errors import BadMessageError
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import kinds
from ray_sched.wire.codec import parse

LINGER_S: Final = 2.0
"""How long a private function keeps its release after a call if its program has ended. Jobs may follow."""
REPLACED_S: Final = 60.0
"""How long a private function keeps its release after a call if its program has defined it anew."""
MAX_OWNERS: Final = 100
MAX_TITLE: Final = 40


class FunctionVersions(NamedTuple):
    """Where the calls of one function go. A version is the kind of its release's executors."""

    serving: str = ""
    starting: str = ""
    """A later version, until it is loaded."""
    owners: tuple[str, ...] = ()
    """The programs whose calls wait for `starting`. Their ids lack the last character, a flag for jobs."""

    @property
    def latest(self) -> str:
        return self.starting or self.serving


class Code(NamedTuple):
    """One version of a function."""

    digest: str
    replicas: int


class NamelessRelease(NamedTuple):
    origin: str
    """A hash that is equal for functions which may share a release."""
    variables: dict[str, str]
    """The hash of each module variable that was sent with the release's functions."""
    functions: dict[str, Code]
    """All functions that it has had."""


def table_key(config: Config) -> str:
    """Return the store key of a group's table."""
    return "ray_sched/setups" if config.has_own_store else f"ray_sched/setups/{config.group_name}"


def key_of_code(table: str, release: str, function: str) -> str:
    """Return the store key of a function's code in a release of the table at this store key.

    A function with a name has a copy, because the next registration replaces the original.
    """
    return FUNCTIONS + function if is_private(function) else f"{table}/{release}/{function}"


class NamelessReleases:
    """The table. Raises BadMessageError if `stored` is not a serialized table."""

    def __init__(self, stored: bytes | None = None) -> None:
        self.releases: dict[str, NamelessRelease] = {}
        self.versions: dict[str, FunctionVersions] = {}
        """The versions by function, in the order in which the functions were added."""
        try:
            found = json.loads(stored or b'{"releases": {}, "versions": {}}')
            for id, (origin, variables, functions) in found["releases"].items():
                codes = {name: Code(*each) for name, each in functions.items()}
                self.releases[id] = NamelessRelease(origin, variables, codes)
            for name, (serving, starting, owners) in found["versions"].items():
                self.versions[name] = FunctionVersions(serving, starting, tuple(owners))
        except (ValueError, TypeError, KeyError, AttributeError) as error:
            raise BadMessageError(f"{type(error).__name__}: {error}") from error

    def serialized(self) -> bytes:
        return json.dumps({"releases": self.releases, "versions": self.versions}).encode()

    def is_latest(self, function: str, code: Code, kind: str) -> bool:
        """Return whether the latest version of a function has this code, and this kind of executor."""
        if (versions := self.versions.get(function)) is None:
            return False
        release, base = kinds.parts_of(versions.latest)
        return base == kind and self.releases[release].functions[function] == code

    def replicas(self) -> dict[str, dict[str, int]]:
        """Return the number of replicas of each function, for each version that serves or starts."""
        found: dict[str, dict[str, int]] = {}
        for name, versions in self.versions.items():
            for kind in filter(None, (versions.serving, versions.starting)):
                release = self.releases[kinds.parts_of(kind)[0]]
                found.setdefault(kind, {})[name] = release.functions[name].replicas
        return found

    def programs(self) -> set[str]:
        """Return the programs of the private functions."""
        return {settings_in(name).program for name in self.versions if is_private(name)}

    # --- registrations and calls ---

    def add(self, function: str, code: Code, body: bytes, kind: str) -> str:
        """Add the latest version of a function, and return its release. `body` is as in `Function`."""
        id = self._release_for(function, code, body)
        version, before = kinds.of_nameless(id, kind), self.versions.get(function, FunctionVersions())
        if before.serving in ("", version):
            self.versions[function] = FunctionVersions(version)
        else:
            self.versions[function] = before._replace(starting=version)
        return id

    def _release_for(self, function: str, code: Code, body: bytes) -> str:
        origin, variables = _origin_of(function, body)
        for id, release in self.releases.items():
            agrees = all(release.variables.get(name, value) == value for name, value in variables.items())
            if release.origin == origin and agrees and release.functions.get(function, code) == code:
                release.variables.update(variables)
                release.functions[function] = code
                return id
        title = re.sub(r"[^\w.]", "", function.partition(GENERATED_MARK)[0])[-MAX_TITLE:]
        id = f"{title}{GENERATED_MARK}{digest_of(f'{origin} {function} {code}'.encode())[:12]}"
        self.releases[id] = NamelessRelease(origin, variables, {function: code})
        return id

    def add_owner(self, function: str, program: str) -> None:
        """Let the calls of a program wait for the version that starts, if there is one."""
        versions, owner = self.versions.get(function, FunctionVersions()), program[:-1]
        if versions.starting and owner and owner not in versions.owners:
            self.versions[function] = versions._replace(owners=(*versions.owners, owner)[-MAX_OWNERS:])

    def keep_public(self, functions: Container[str]) -> None:
        """Remove the public functions that are not in `functions`."""
        self.versions = {
            name: each for name, each in self.versions.items() if is_private(name) or name in functions
        }

    # --- what executors report ---

    def switch(self, version: str, loaded: Iterable[str]) -> None:
        """Let a version serve the functions that one of its executors has loaded."""
        for name in loaded:
            if self.versions.get(name, FunctionVersions()).starting == version:
                self.versions[name] = FunctionVersions(version)

    def end_unused(
        self, idle_s: Mapping[str, float], ended: Container[str], in_dags: Container[str] = ()
    ) -> None:
        """Remove the private functions that are no longer used (rule 4).

        `idle_s` has the time since each release had calls, `ended` the ids of the programs that have ended,
        and `in_dags` the functions that DAGs still call.
        """
        private = [name for name in self.versions if is_private(name) and name not in in_dags]
        latest = {_family(name): name for name in private}
        for name in private:
            unused_s = idle_s.get(kinds.parts_of(self.versions[name].serving)[0], 0.0)
            is_replaced = latest[_family(name)] != name and unused_s >= REPLACED_S
            if is_replaced or (settings_in(name).program in ended and unused_s >= LINGER_S):
                del self.versions[name]

    def forget_ended(self, running: Collection[str]) -> list[tuple[str, str]]:
        """Remove the releases without functions and executors (rule 5).

        `running` has the releases that may still have executors.

        Return the release and the name of each function whose copy of the code is now unused.
        """
        kept = {*running, *(kinds.parts_of(version)[0] for version in self.replicas())}
        ended = {id: self.releases.pop(id) for id in [*self.releases] if id not in kept}
        return [(id, name) for id, each in ended.items() for name in each.functions if not is_private(name)]


def _origin_of(function: str, body: bytes) -> tuple[str, dict[str, str]]:
    """Return the `origin` and the `variables` of a release that has only this function."""
    try:
        value = parse(cb.Value, body)
    except BadMessageError:  # its executor reports that
        value = cb.Value()
    variables = {each.name: digest_of(each.value) for each in value.variables}
    if not value.setup or RUN not in variables:
        return digest_of(f"{function} {digest_of(body)}".encode()), {}
    files = value.program.rpartition(GENERATED_MARK)[2] or digest_of(value.sources)
    return digest_of(f"{variables.pop(RUN)} {files} ".encode() + value.setup + value.surroundings), variables


def _family(function: str) -> tuple[str, str]:
    """Return a private function's readable name and program, which are equal for all of its versions."""
    return function.partition(GENERATED_MARK)[0], settings_in(function).program


def digest_of(content: bytes) -> str:
    """Return a short hash. The store has such hashes, so the algorithm must not change."""
    return hashlib.sha256(content).hexdigest()[:16]
