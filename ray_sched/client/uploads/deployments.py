"""`Client.deploy`, `rollback`, `remove` and `apps`. The Scheduler does the work: see `scheduler/apps.py`."""

from __future__ import annotations

import builtins
import contextlib
import logging
import os
import shlex
import time
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from ray_sched.basics.plain_numbers import plain_number
from ray_sched.basics.sleeping import sleep
from ray_sched.client.jobs import JobRequests, Jobs
from ray_sched.client.options import Options
from ray_sched.client.peers.capabilities import Feature
from ray_sched.config.sizes import bytes_in, size_text
from ray_sched.core.catalog import releases
from ray_sched.errors import (
    AccessDeniedError,
    DeployError,
    InvalidArgumentError,
    NoResourcesError,
    NotRunningError,
    TimedOutError,
)
from ray_sched.wire import kinds
from ray_sched.wire.apps_pb2 import AppRelease, AppReleases, AppRequest, ReleaseFiles, ReleaseSettings
from ray_sched.wire.codec import check_name, parse

if TYPE_CHECKING:  # other programs do not need these modules
    from ray_sched.releases.project import Project

log = logging.getLogger(__name__)

POLL_S: Final = 0.05
OUTAGE_S: Final = 120.0
"""How long a deployment waits for a group that does not answer. Its actors may be restarting."""
REPLY_S: Final = 5.0
"""After this time, a request that may be repeated is sent again."""
MOST_CHANGES: Final = 20
"""The most data files that a rollback names."""


@dataclass(frozen=True)
class Release:
    """A release of an [app](apps.md)."""

    app: str
    number: int
    state: str
    """"starting", "serving", "draining", "retired" or "failed"."""
    created_at: datetime
    executors: int
    """The number of its executors that are ready."""
    modules: tuple[str, ...]
    functions: tuple[str, ...]
    """The names of its functions, while it is serving or draining."""
    variables: tuple[str, ...]
    """The names of its environment variables."""
    copy_of: int | None
    """For a release that a rollback created: the number of the release that it copies."""
    error: str
    """Why the release failed. For a live release: why its latest executor did not become ready."""
    queues: tuple[str, ...] = ()
    """The names of its Django queues, for `Client.pause`."""


def release_in(message: AppRelease) -> Release:
    return Release(
        message.app,
        message.number,
        AppRelease.State.Name(message.state).lower(),
        datetime.fromtimestamp(message.created_at, UTC),
        message.executors,
        tuple(message.settings.modules),
        tuple(function.name for function in message.functions),
        tuple(sorted(message.settings.env)),
        message.copy_of or None,
        message.error,
        tuple(message.django.queues),
    )


class Deployments(Jobs):
    """The base class of `Client` with the methods for apps."""

    def deploy(
        self,
        *modules: str,
        django: str | None = None,
        app: str | None = None,
        env: Mapping[str, str] | None = None,
        requirements: str | os.PathLike[str] | None = None,
        setup: str | None = None,
        around: str | None = None,
        executors: tuple[int, int | None] = (1, None),
        kind: str = kinds.CPU,
        threads: int | None = None,
        max_calls: int | None = None,
        max_memory: int | str | None = None,
        folder: str | os.PathLike[str] = ".",
        include: Sequence[str] = (),
        exclude: Sequence[str] = (),
        secrets: Sequence[str | os.PathLike[str]] = (),
        timeout_s: float = 600.0,
        draft: bool = False,
        force: bool = False,
    ) -> Release:
        """Deploy a new release of an [app](apps.md), and return it when it is live.

        Args:
            *modules: The names of the modules that define the app's functions.
            django: The Django settings module. Without `modules`, the tasks of all installed Django apps are
                deployed.
            app: The app's name. Default: the top-level package of the first module, or else of `django`.
            env: Environment variables for its executors.
            requirements: A pip requirements file with [the release's packages](apps.md#packages). A relative
                path starts at `folder`.
            setup: An initializer, as "MODULE:FUNCTION". Each executor calls it before it imports the modules.
            around: A function, as "MODULE:FUNCTION", that returns a context manager. That wraps [each
                attempt](jobs.md#per-attempt-hooks) of the app's functions.
            executors: The minimum and maximum number of executors. A maximum of None means as many as the
                kind allows.
            kind: The [kind](executors.md#kinds) (executor pool) that defines the resources of each executor.
            threads: The number of calls that each executor runs at once, in [threads](executors.md#threads).
                A function's own `threads` overrides it. Default: 1.
            max_calls: Recycle an executor after this many calls.
            max_memory: Recycle an executor that uses more memory than this after a call: bytes, or a size
                such as "2GB".
            folder: The project folder. The release contains [its files](apps.md#release-contents).
            include: Patterns of files to include even though git ignores them.
            exclude: Patterns of files to exclude.
            secrets: Paths of more [secret files](security.md#secrets-in-releases), as with `--env-file`.
            timeout_s: The timeout for an executor to become ready, in seconds.
            draft: Mark the release as a draft, which the app's next draft replaces, as with `deploy --watch`.
            force: Go live even if the release removes a function that has waiting jobs. These jobs fail.

        Raises:
            DeployError: The release did not become ready, or lacks a function that has waiting jobs. The
                previous release is still live.
            InvalidArgumentError: An argument is invalid, or the project is too large.
        """
        from ray_sched.releases.project import project_of
        from ray_sched.releases.requirements import read_requirements

        if not isinstance(requirements, (str, os.PathLike, type(None))):
            raise InvalidArgumentError(
                f"requirements must be the path of a file, got a {type(requirements).__name__}"
            )
        packages = [] if requirements is None else read_requirements(Path(folder, requirements), Path(folder))
        self.peer.check_options("deploy", Options(threads=threads))
        try:
            settings = ReleaseSettings(
                modules=modules,
                django=django,
                setup=setup,
                around=around,
                env=env,
                requirements=packages,
                kind=kind,
                min_executors=executors[0],
                max_executors=_limit("the maximum number of executors", executors[1]),
                threads=threads,
                max_calls=_limit("max_calls", max_calls),
                max_memory=_limit("max_memory", None if max_memory is None else bytes_in(max_memory)),
                timeout_s=timeout_s,
                is_draft=draft,
            )
        except (TypeError, ValueError, IndexError) as error:
            raise InvalidArgumentError(f"invalid argument for deploy: {error}") from None
        releases.check_settings(settings)
        name = releases.default_app(modules, django) if app is None else app
        releases.check_app(name)
        return self._deploy_project(
            name, settings, project_of(settings, folder, include, exclude, secrets), force=force
        )

    def rollback(self, app: str, to: int | None = None, *, force: bool = False) -> Release:
        """Deploy a copy of an earlier release, with its packages and settings. Return it when it is live.

        A logged warning lists the data files that have changed in the project folder since then.

        Args:
            app: The app's name.
            to: The number of a retired release. Default: the release that was live before the current one.
            force: As for `deploy`.

        Raises:
            RefusedError: The app, or that release, does not exist.
            DeployError: The release did not become ready. The current release is still live.
        """
        releases.check_app(app)
        number = _limit("the release number", to)
        request = AppRequest(
            action=AppRequest.ROLLBACK, name=app, id=os.urandom(16).hex(), number=number, is_forced=force
        )
        release = self._release_of(request)
        with contextlib.suppress(TimedOutError, NoResourcesError, NotRunningError):  # the change is made
            self._warn_of_data(release)
        return release

    def remove(self, name: str) -> None:
        """Remove an app with its functions and releases, or a registered function. Running calls finish.

        Raises:
            FunctionNotFoundError: No app or function has this name.
            RefusedError: The function belongs to an app, or a DAG uses it.
        """
        request = AppRequest(action=AppRequest.REMOVE, name=check_name("an app or a function", name))
        before = self._ask_for_apps(AppRequest(name=name))
        self._ask_for_apps(request)
        self.router.on_apps_changed()
        self.router.renewals.by_name.pop(name, None)
        self._warn_of_schedules(_functions_of(name, before) or {name})

    def apps(self) -> builtins.list[Release]:
        """Return the retained releases, ordered by app and number."""
        found = self._ask_for_apps(AppRequest())
        return sorted(map(release_in, found), key=lambda release: (release.app, release.number))

    def release_messages(self) -> builtins.list[AppRelease]:
        """Internal: return the releases as protobuf messages."""
        with self.router.unless_primary_down():
            return self._ask_for_apps(AppRequest())

    def _deploy_project(
        self, app: str, settings: ReleaseSettings, project: Project, *, force: bool = False
    ) -> Release:
        """Upload the files of a project, make a release of them, and wait until that serves."""
        from ray_sched.client.uploads.release_upload import ReleaseUpload

        self.peer.require(Feature.APPS)
        project.check_size()
        log.info("The release has %s.", project.summary())
        if project.left_out:
            log.info("Excluded paths: %d. --dry-run lists them.", len(project.left_out))
        for warning in project.warnings():
            log.warning("%s", warning)
        upload = ReleaseUpload(self._kvs, self._reply_patiently, partial(self._reply_to, timeout_s=REPLY_S))
        with upload.of(project) as id:
            log.info("Uploaded %s of new data.", size_text(upload.sent_bytes))
            return self._release_of(
                AppRequest(action=AppRequest.DEPLOY, name=app, id=id, settings=settings, is_forced=force)
            )

    def _warn_of_data(self, release: Release) -> None:
        """Log what a rollback to this release has not brought back."""
        from ray_sched.releases import release_files

        kept = self._ask_patiently(AppRequest(name=release.app))
        keys = {each.number: each.files for each in kept if each.state != releases.FAILED}
        replaced = max((number for number in keys if number < release.number), default=0)
        files, later = (self._files_at(keys.get(number, "")) for number in (release.number, replaced))
        folder = release_files.absolute(files) if files.folder else "the project folder"
        intro = f"Executors that have {folder} read data files from there. A rollback does not restore"
        if not files.folder or not release_files.has_folder(files):
            log.warning("%s these. This machine cannot check whether they have changed.", intro)
        elif changes := release_files.changed_data(files, later):
            lines = [f"  {path} ({change})" for path, change in changes.items()]
            if len(lines) > MOST_CHANGES:
                lines[MOST_CHANGES:] = [f"  and {len(lines) - MOST_CHANGES:,} more"]
            log.warning("%s these:\n%s", intro, "\n".join(lines))
        log.info("Databases, the group's own packages and files outside of the release stay as they are.")

    def _files_at(self, key: str) -> ReleaseFiles:
        return parse(ReleaseFiles, self._kvs.get_bytes(key) or b"")

    def _release_of(self, request: AppRequest) -> Release:
        """Send a request that makes a release, and wait until that serves."""
        earlier = self._ask_patiently(AppRequest(name=request.name))
        before = _functions_of(request.name, earlier)
        found, note = self._ask_patiently(request), ""
        _warn_of_packages(earlier, found, request.id)
        while True:
            release = next((each for each in found if each.request == request.id), None)
            if release is None:
                raise DeployError(f"app {request.name!r} was removed before its release was ready")
            if release.state == releases.FAILED:
                raise DeployError(f"release {release.number} of {release.app} failed:\n{release.error}")
            if release.state != releases.STARTING:
                self.router.on_apps_changed()
                self._warn_of_schedules(before - {function.name for function in release.functions})
                _report_databases(release)
                return release_in(release)
            if release.note not in ("", note):
                note = release.note
                log.warning("release %d of %s: %s", release.number, release.app, note)
            sleep(POLL_S)
            found = self._ask_patiently(AppRequest(name=request.name))

    def _warn_of_schedules(self, removed: Set[str]) -> None:
        """Log a warning for each schedule of these functions, which no longer exist."""
        with contextlib.suppress(TimedOutError, NoResourcesError, NotRunningError):  # the change is made
            for schedule in self.schedules() if removed else ():
                if schedule.function in removed:
                    log.warning(
                        "the schedule %r will fail, because its function %s was removed: "
                        "ray-sched unschedule %s",
                        schedule.name, schedule.function, shlex.quote(schedule.name),
                    )  # fmt: skip

    def _ask_patiently(self, request: AppRequest) -> builtins.list[AppRelease]:
        return [*self._reply_patiently(request).releases]

    def _reply_patiently(self, request: AppRequest) -> AppReleases:
        deadline = time.monotonic() + OUTAGE_S
        while True:
            try:
                return self._reply_to(request, REPLY_S)
            except AccessDeniedError:
                raise
            except (TimedOutError, NoResourcesError, NotRunningError):
                if time.monotonic() >= deadline or self._connection.is_closed:
                    raise
            sleep(POLL_S)

    def _ask_for_apps(self, request: AppRequest) -> builtins.list[AppRelease]:
        return [*self._reply_to(request, self._timeout_s).releases]

    def _reply_to(self, request: AppRequest, timeout_s: float) -> AppReleases:
        self.peer.require(Feature.APPS)
        return JobRequests(lambda: self.router.primary().connection, timeout_s).apps(request)


def _warn_of_packages(earlier: Iterable[AppRelease], found: Iterable[AppRelease], request_id: str) -> None:
    """Log the packages that the live release has, and that the release of this request may lack."""
    live = next((each for each in earlier if each.state == releases.SERVING), None)
    new = next((each for each in found if each.request == request_id), None)
    if not live or not new:
        return
    if new.settings.kind != live.settings.kind:
        log.warning(
            "Warning: release %d changes the kind from %s to %s, and with it the kind's packages and "
            "resources.%s",
            new.number, live.settings.kind, new.settings.kind,
            "" if new.copy_of else " To keep a kind, pass --kind to every deployment.",
        )  # fmt: skip
    if dropped := sorted({*live.packages} - {*new.packages}):
        advice = (
            "" if new.packages or new.copy_of else " To keep them, pass --requirements to every deployment."
        )
        log.warning(
            "Warning: release %d drops these packages of release %d: %s.%s",
            new.number, live.number, ", ".join(dropped), advice,
        )  # fmt: skip


def _report_databases(release: AppRelease) -> None:
    """Log the databases that the executors of a Django project use, and what is wrong with them."""
    for each in release.django.databases:
        log.info("The executors' database %r is %s", each.alias, each.address)
        if each.error:
            log.warning("Warning: the executors cannot connect to %s: %s", each.address, each.error)
        elif each.lacks_outbox:
            log.warning(
                "Warning: %s has no outbox table. If that is the right database, run `manage.py migrate`. "
                "Otherwise deploy with your variables, for example with --env-file .env.",
                each.address,
            )
    if error := release.django.outbox_error:
        log.warning("Warning: the executors cannot send tasks that are left in the outbox: %s", error)
    if release.django.has_outbox and not release.settings.min_executors:
        log.info("The app keeps one executor, which sends the tasks that are left in the outbox.")


def _functions_of(app: str, found: Iterable[AppRelease]) -> set[str]:
    serving = [each for each in found if each.app == app and each.state == AppRelease.SERVING]
    return {function.name for each in serving for function in each.functions}


def _limit(what: str, value: int | None) -> int:
    """Return a positive number, or 0 for None. Raises InvalidArgumentError."""
    value = plain_number(value)
    if value is not None and (type(value) is not int or not 0 < value < 2**63):
        raise InvalidArgumentError(f"{what} must be an integer >= 1, got {value!r}")
    return value or 0
