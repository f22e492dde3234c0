"""The Ingress's copy of the functions' settings, and which kind (pool) of executors gets their calls.

A *release* is one version of some code with dedicated executors. A *nameless* release belongs to no app.

A release is a kind of executor. A deployed function has its app's release. Any other function with `setup`
has a nameless release, which exists for each kind in the settings (`nameless_releases.py`). Until the
Scheduler has named that release, the calls wait for a kind that has no executors.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from typing import Final

from ray_sched.core.calls.call import Call, Target
from ray_sched.core.calls.programs import program_of
from ray_sched.core.calls.states import Sent
from ray_sched.core.catalog.function_settings import FunctionSettings, Traits, settings_in
from ray_sched.core.catalog.known_releases import KnownReleases
from ray_sched.core.catalog.nameless_releases import FunctionVersions
from ray_sched.core.catalog.registry import GENERATED_MARK, is_private
from ray_sched.errors import InvalidArgumentError
from ray_sched.wire import kinds

NO_RELEASE: Final = GENERATED_MARK
"""Takes the place of a nameless release that the Scheduler has not made yet."""
_NO_VERSIONS: Final = FunctionVersions(kinds.of_nameless(NO_RELEASE, kinds.CPU))


class KnownFunctions:
    """The latest state from the Scheduler. The attributes are those of `Update`."""

    def __init__(self) -> None:
        self.settings: Mapping[str, FunctionSettings] = {}
        self.kinds: Mapping[str, str] = {}
        self.versions: Mapping[str, FunctionVersions] | None = None
        self.releases = KnownReleases()
        self._replaced_at: dict[str, float] = {}
        """When each draining release stopped serving; minus infinity if that was before this process."""
        self.codes: dict[str, int] = {}
        """When each function was registered, in Unix microseconds. Calls from then on run that code."""
        self.traits: dict[str, Traits] = {}
        """The traits of the public functions."""
        self.has_other_kinds = False
        """A flag that the reader clears: waiting calls may need another kind of executor now."""
        self.lacks_release = False
        """A flag that the reader clears: a call waits for a release that does not exist yet."""

    def learn(
        self,
        settings: Mapping[str, FunctionSettings],
        kinds: Mapping[str, str],
        versions: Mapping[str, FunctionVersions] | None = None,
    ) -> None:
        self.has_other_kinds |= (settings, kinds, versions) != (self.settings, self.kinds, self.versions)
        self.settings, self.kinds, self.versions = settings, kinds, versions

    def learn_releases(self, serialized: Sequence[bytes], now: float) -> None:
        if serialized != self.releases.serialized:
            at = now if self.releases.serialized else -math.inf
            self.releases = KnownReleases(serialized)
            self._replaced_at = {kind: self._replaced_at.get(kind, at) for kind, _ in self.releases.draining}
            self.has_other_kinds = True

    def may_be_newer(self, call: Call, nested: Target) -> bool:
        """Return whether a call's result may come from a later release than a nested call has to run in."""
        kind = nested.releases and self.releases.draining_kind(nested)
        if not kind or self.releases.draining_kind(call.header.target) == kind:
            return False
        if not (call.is_over or isinstance(call.state, Sent)):
            return True
        sent_at = call.sent_at()
        return (call.changed_at if sent_at is None else sent_at) >= self._replaced_at[kind]

    def settings_of(self, function: str, kind: str = "") -> FunctionSettings:
        """Return a function's settings: those in a draining release if `kind` is one, and else the latest."""
        if kind and (found := self.releases.draining.get((kind, function))):
            return FunctionSettings(found[0].batch_size, found[0].batch_wait_s)
        return self.settings.get(function) or settings_in(function)

    def is_deployed(self, function: str) -> bool:
        return kinds.is_release(self.kinds.get(function, ""))

    def _versions_of(self, function: str) -> FunctionVersions | None:
        if self.versions is None or not self.settings_of(function).replicas:
            return None
        return self.versions.get(function, _NO_VERSIONS)

    def kind_of(self, function: str, chosen: str) -> str:
        """Return the kind of executor for a function. `chosen` is the kind that the caller asks for."""
        if self.is_deployed(function):
            return self.kinds[function]
        if (versions := self._versions_of(function)) is None:
            return chosen or self.kinds.get(function, kinds.CPU)
        return _with_kind(versions.serving, function, chosen)

    def release_of_call(self, target: Target, id: str, configured: Collection[str]) -> str:
        """Return the kind of the release that gets the call with this `id`.

        Use this if `kind_of` is not among the `configured` kinds. Raises InvalidArgumentError if the function
        has no release, or if the caller has chosen an unknown kind.
        """
        function, chosen = target.name, target.kind
        if draining := self.releases.draining_kind(target):
            return draining
        if self.is_deployed(function):
            return self.kinds[function]
        if (versions := self._versions_of(function)) is None or (chosen and chosen not in configured):
            raise InvalidArgumentError(kinds.unknown(chosen or self.kinds[function], configured))
        self.lacks_release |= versions is _NO_VERSIONS
        is_owner = program_of(id)[:-1] in versions.owners
        version = versions.starting if is_owner else versions.serving
        return _with_kind(version, function, chosen)

    def is_misplaced(self, function: str, kind: str) -> bool:
        """Return whether the calls that wait for a kind may have to move to a release, or out of one."""
        if self.is_deployed(function):
            return kind != self.kinds[function]
        if (versions := self._versions_of(function)) is None:
            return kinds.is_release(kind)
        releases = [kinds.parts_of(each)[0] for each in (versions.serving, versions.starting) if each]
        return not kinds.is_nameless(kind) or kinds.parts_of(kind)[0] not in releases


def _with_kind(version: str, function: str, chosen: str) -> str:
    release, registered = kinds.parts_of(version)
    return kinds.of_nameless(release, chosen or (kinds.CPU if is_private(function) else registered))
