"""The releases of all apps, and their states.

    starting --> serving --> draining --> retired
        '--> failed

1. An app has at most one release that starts, and one that serves. A later deployment fails an earlier one
   that still starts.
2. The table is one value in the store. So a switch is one write. After a kill, either the old or the new
   release serves.
3. A rollback is a new release with the files, settings and packages of an earlier one.
4. A function belongs to one app, and so does the name of a declared schedule.
5. A *draft* comes from `deploy --watch`. The next draft replaces it, so saves do not push out the releases
   that a rollback needs.
6. Files without a release are an *offer*, which ends at a time. So the table knows all files in the store,
   also during an upload and while they are removed.
"""

from __future__ import annotations

import enum
import math
import re
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from typing import Final, NamedTuple

from ray_sched.core.catalog.function_settings import MAX_REPLICAS
from ray_sched.errors import InvalidArgumentError
from ray_sched.wire import kinds
from ray_sched.wire.apps_pb2 import (
    AppRelease,
    AppReleases,
    AppRequest,
    DeployedFunction,
    FilesOffer,
    ReleaseSettings,
)
from ray_sched.wire.codec import parse
from ray_sched.wire.jobs_pb2 import Schedule

LISTS: Final = "ray_sched/releases/lists/"
"""The prefix of the store keys of `ReleaseFiles`."""
UPLOADS: Final = "ray_sched/releases/upload/"
"""The prefix of the store keys of the list that a client writes for a request. They expire."""
OFFER_S: Final = 600.0
"""How long an offer lasts. A client repeats it while it uploads."""
REMOVED: Final = "ray_sched/removed/"
"""The prefix of the store keys that mark removed functions.

The value is the Unix time in seconds at which the function left its app, or else 0.
"""
DEPLOYED: Final = "ray_sched/deployed/"
"""The prefix of the store keys that mark deployed functions. The function's name follows."""
KEPT: Final = 5
"""How many retired releases an app keeps. It keeps as many failed ones."""
SPARE_S: Final = 3600.0
"""For this time after a draft, a process is kept ready for the next release of its app."""

STARTING: Final = AppRelease.STARTING
SERVING: Final = AppRelease.SERVING
DRAINING: Final = AppRelease.DRAINING
RETIRED: Final = AppRelease.RETIRED
FAILED: Final = AppRelease.FAILED
MOVES: Final = {STARTING: (SERVING, FAILED), SERVING: (DRAINING,), DRAINING: (RETIRED,)}


class ReleasePhase(enum.Enum):
    """The state of one executor of a release."""

    LOADING = "loading"
    READY = "ready"
    BROKEN = "broken"
    """The release could not be loaded."""
    FAILED = "failed"
    """The functions with `setup` of a program could not be loaded. Each call tries to load them again."""
    WORN = "worn"
    """The executor has reached `max_calls` or `max_memory`, and leaves."""


class ReleaseLoad(NamedTuple):
    """What an executor reports about its release."""

    phase: ReleasePhase = ReleasePhase.LOADING
    functions: tuple[bytes, ...] = ()
    """Serialized `DeployedFunction`s."""
    error: str = ""
    django: bytes | None = None
    """A serialized `DjangoProject`. Only the first executor of a release that uses Django reports it."""

    @property
    def progress(self) -> tuple[ReleasePhase, int]:
        """The phase and the number of loaded functions. The Policy actor is notified when these change."""
        return self.phase, len(self.functions)


def table_key(store: str, group: str) -> str:
    """Return the store key of a group's releases. `store` is the setting `kvs.host`."""
    return "ray_sched/apps" if store == "embedded" else f"ray_sched/apps/{group}"


def pieces_prefix(table_key: str) -> str:
    """Return the prefix of the store keys of release file chunks. The chunk's hash follows, in hex."""
    return f"{table_key}/pieces/"


def kind_of(release: AppRelease) -> str:
    """Return the kind of a release's executors."""
    return kinds.of_release(release.app, release.number)


def least_executors(release: AppRelease) -> int:
    """Return the minimum number of executors of a serving release.

    A function's `replicas` count only above the default of 1. A release with Django's outbox keeps one
    executor, which enqueues the tasks that crashed web workers have left there.
    """
    replicas = [each.replicas for each in release.functions if each.replicas > 1]
    return max([release.settings.min_executors, int(release.django.has_outbox), *replicas])


def default_app(modules: Sequence[str], django: str | None) -> str:
    """Return the name of an app for which the user has given none."""
    return [*modules, django or ""][0].partition(".")[0]


def check_app(app: str) -> None:
    """Raise InvalidArgumentError if an app cannot have this name."""
    if not re.fullmatch(r"\w[\w.-]{0,62}", app):
        raise InvalidArgumentError(
            f"an app cannot have the name {app[:100]!r}: use up to 63 letters, digits, dots and dashes"
        )


def check_settings(settings: ReleaseSettings) -> None:
    """Raise InvalidArgumentError for settings that no group allows."""
    if not settings.modules and not settings.django:
        raise InvalidArgumentError(
            "no modules given: name the modules that define the app's functions, such as shop.tasks"
        )
    for module in settings.modules:
        if not _is_dotted(module):
            raise InvalidArgumentError(
                f"{module[:100]!r} is not a module name: use a dotted name such as shop.tasks"
            )
    if settings.django and not _is_dotted(settings.django):
        raise InvalidArgumentError(
            f"django must be a module name such as mysite.settings, got {settings.django[:100]!r}"
        )
    _check_function("setup", settings.setup, "django:setup")
    _check_function("around", settings.around, "django.db.transaction:atomic")
    for name, value in settings.env.items():
        if not name or "=" in name or "\0" in name + value:
            raise InvalidArgumentError(
                f"invalid environment variable {name[:100]!r}: the name must be non-empty without '=', and "
                "neither name nor value may contain a null character"
            )
    if not settings.min_executors <= (settings.max_executors or MAX_REPLICAS) <= MAX_REPLICAS:
        raise InvalidArgumentError(
            f"executors must satisfy minimum <= maximum <= {MAX_REPLICAS}, got {settings.min_executors} and "
            f"{settings.max_executors}"
        )
    if not 0 < settings.timeout_s < math.inf:
        raise InvalidArgumentError(
            f"timeout_s must be a positive number of seconds, got {settings.timeout_s:g}"
        )


def _check_function(setting: str, path: str, example: str) -> None:
    module, _, function = path.partition(":")
    if path and not (_is_dotted(module) and _is_dotted(function)):
        raise InvalidArgumentError(
            f"{setting} must be MODULE:FUNCTION, such as {example}, got {path[:100]!r}"
        )


def _is_dotted(name: str) -> bool:
    return all(part.isidentifier() for part in name.split("."))


class ReleaseTable:
    """The releases of all apps. Raises BadMessageError if `stored` is not a serialized table."""

    def __init__(self, stored: bytes | None = None) -> None:
        message = parse(AppReleases, stored or b"")
        self.all: list[AppRelease] = [*message.releases]
        """All releases, the oldest first."""
        self.offers = {offer.files: offer.until for offer in message.offers}
        """By the store key of its files: the Unix time at which an offer ends."""

    def serialized(self) -> bytes:
        offers = [FilesOffer(files=files, until=until) for files, until in self.offers.items()]
        return AppReleases(releases=self.all, offers=offers).SerializeToString(deterministic=True)

    def of(self, app: str, *states: int) -> list[AppRelease]:
        """Return the releases of an app: all, or those in these states."""
        return [each for each in self.all if each.app == app and (not states or each.state in states)]

    def in_state(self, *states: int) -> list[AppRelease]:
        return [each for each in self.all if each.state in states]

    def serving(self, app: str) -> AppRelease | None:
        return next(iter(self.of(app, SERVING)), None)

    def next_number(self, app: str) -> int:
        return max((each.number for each in self.of(app)), default=0) + 1

    def expecting_next(self, now: float) -> list[AppRelease]:
        """Return the recent drafts (rule 5) for whose successors a spare process is kept ready."""
        latest = {each.app: each for each in self.all}.values()
        drafts = [each for each in latest if each.settings.is_draft and now < each.created_at + SPARE_S]
        return [each for each in drafts if each.state != STARTING and not each.is_removed]

    def has_app(self, app: str) -> bool:
        return any(not each.is_removed for each in self.of(app))

    def has_request(self, id: str) -> bool:
        return any(each.request == id for each in self.all)

    def functions(self, state: int) -> Iterator[tuple[AppRelease, DeployedFunction]]:
        for release in self.in_state(state):
            yield from ((release, function) for function in release.functions)

    def files(self) -> set[str]:
        """Return the store keys of the files of all releases and offers."""
        return {*self.offers, *(each.files for each in self.all)}

    # --- offers ---

    def has_offer(self, id: str) -> bool:
        return self.offers.get(LISTS + id, 0) > 0

    def offer(self, id: str, now: float) -> None:
        """Begin or extend an offer. `now` is Unix time."""
        self.offers[LISTS + id] = now + OFFER_S

    def withdraw(self, id: str) -> None:
        """End an offer for which `has_offer` is true."""
        self.offers[LISTS + id] = 0

    def end_offers(self, now: float) -> list[str]:
        """End the offers whose time is over, for good. Return the store keys of all ended ones."""
        ended = [files for files, until in self.offers.items() if until <= now]
        self.offers.update(dict.fromkeys(ended, 0))
        return ended

    # --- requests ---

    def deploy(self, request: AppRequest, now: float) -> AppRelease:
        """Add a release that starts, with the files of the request's offer. `now` is Unix time."""
        app, serving = request.name, self.serving(request.name)
        files = LISTS + request.id
        self.offers.pop(files, None)
        release = AppRelease(
            app=app,
            number=self.next_number(app),
            settings=request.settings,
            files=files,
            request=request.id,
            created_at=now,
            previous=serving.number if serving else 0,
            is_forced=request.is_forced,
        )
        if serving and serving.settings.is_draft and request.settings.is_draft:
            release.previous = serving.previous
        for earlier in self.of(app, STARTING):
            self.fail(earlier, f"release {release.number} was deployed before this one was ready")
        self.all.append(release)
        return release

    def roll_back(self, request: AppRequest, now: float) -> None:
        """Add a copy of an earlier release. Raises InvalidArgumentError."""
        app, serving = request.name, self.serving(request.name)
        if not self.has_app(app):
            raise InvalidArgumentError(f"there is no app {app!r}: `ray-sched apps` lists the apps")
        number = request.number or (serving.previous if serving else 0)
        kept = {each.number: each for each in self.of(app, DRAINING, RETIRED) if not each.is_removed}
        if number not in kept:
            wanted = f"release {number}" if number else "previous release"
            others = f"choose one of {', '.join(map(str, kept))}" if kept else "deploy the earlier code"
            raise InvalidArgumentError(f"app {app!r} has no {wanted} to roll back to: {others}")
        copy, earlier = self.deploy(request, now), kept[number]
        copy.settings.CopyFrom(earlier.settings)
        copy.settings.is_draft = False
        if earlier.HasField("lock"):
            copy.lock.CopyFrom(earlier.lock)
        copy.files, copy.previous, copy.copy_of = earlier.files, earlier.previous, number

    def remove(self, app: str) -> None:
        for release in self.of(app):
            release.is_removed = True
            if release.state == STARTING:
                self.fail(release, "the app was removed")
            elif release.state == SERVING:
                _move(release, DRAINING)

    # --- what executors report ---

    def switch(self, release: AppRelease, functions: Collection[DeployedFunction]) -> None:
        """Make a ready release the serving one. It fails instead if it breaks rule 4."""
        if conflict := self._conflict_of(release.app, functions):
            self.fail(release, conflict)
            return
        for earlier in self.of(release.app, SERVING):
            _move(earlier, DRAINING)
        _move(release, SERVING)
        release.functions.extend(functions)

    def _conflict_of(self, app: str, functions: Collection[DeployedFunction]) -> str:
        names = {function.name for function in functions}
        schedules = Counter(name for function in functions for name in _schedule_names(function))
        for other, function in self.functions(SERVING):
            if other.app == app:
                continue
            if function.name in names:
                return (
                    f"function {function.name!r} belongs to app {other.app!r}: deploy that app without it "
                    "first, or remove that app"
                )
            for name in schedules.keys() & _schedule_names(function):
                return f"schedule {name!r} belongs to app {other.app!r}: give it another name"
        for name in [name for name, count in schedules.items() if count > 1]:
            return f"several schedules have the name {name!r}: give each its own `name`"
        return ""

    def fail(self, release: AppRelease, error: str) -> None:
        _move(release, FAILED)
        release.error = error

    def retire(self, release: AppRelease) -> None:
        _move(release, RETIRED)
        release.ClearField("functions")

    def forget_old(self) -> None:
        """Remove the releases that are not kept. Files that are now unused become offers that have ended."""
        before = self.files()
        self.all = [each for each in self.all if self._is_kept(each)]
        self.offers.update(dict.fromkeys(sorted(before - self.files()), 0))

    def _is_kept(self, release: AppRelease) -> bool:
        if release.state not in (RETIRED, FAILED):
            return True
        if release.is_removed:
            return False
        serving = self.serving(release.app)
        if serving is not None and serving.previous == release.number:
            return True
        if release.settings.is_draft:  # the latest has the error for its client, and the highest number
            return release is self.of(release.app)[-1]
        others = [each for each in self.of(release.app, release.state) if not each.settings.is_draft]
        return release in others[-KEPT:]


def _schedule_names(function: DeployedFunction) -> list[str]:
    return [parse(Schedule, each).name for each in function.schedules]


def _move(release: AppRelease, state: AppRelease.State) -> None:
    assert state in MOVES.get(release.state, ()), (release.state, state)
    release.state = state
