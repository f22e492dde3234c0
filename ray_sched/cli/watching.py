"""`ray-sched deploy --watch`: detects saved files, and shows what the app prints and raises."""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import click

from ray_sched.client.client import Client
from ray_sched.client.jobs import JobRequests
from ray_sched.cluster.remote_group import RemoteGroup
from ray_sched.core.catalog.releases import DRAINING, SERVING
from ray_sched.errors import RaySchedError
from ray_sched.observe.log_files import Offsets
from ray_sched.releases.project import CODE_SUFFIXES, Project
from ray_sched.serialization import own_modules
from ray_sched.wire import jobs_pb2

QUIET_MS: Final = 30
"""A deployment begins when no file has changed for this time. An editor may write several."""
POLL_S: Final = 0.5
REPLY_S: Final = 10.0
LATEST_JOBS: Final = 100
"""How many of the latest failed jobs, and of the latest waiting ones, are searched for new errors."""
_OWN_LINES: Final = ("time=", '{"time": ')
"""How the executor's own log lines begin."""


class SavedFiles:
    """Collects the changes of a project's code, templates and variables, from its creation on.

    Other files do not count: tasks write databases, logs and uploads.
    """

    def __init__(self, project: Project, env_files: Sequence[Path]) -> None:
        try:
            import watchfiles
        except ModuleNotFoundError:
            raise click.UsageError('--watch requires watchfiles: pip install "ray-sched[watch]"') from None
        self._project = project
        # An editor that replaces a file ends the watch on it, so these are polled.
        self._env_stamps = {path: _stamp_of(path) for path in (*env_files, Path(project.folder, ".env"))}
        self._source_folders = {
            str(folder) for file in project.files if self._is_source(file) for folder in Path(file).parents
        }
        """The folders with sources. If one is moved, there is no event for its files."""
        self._changes = watchfiles.watch(
            *project.roots,
            step=QUIET_MS,
            rust_timeout=2 * QUIET_MS,
            yield_on_timeout=True,
            ignore_permission_denied=True,
        )
        next(self._changes)  # this starts the watcher

    def wait(self) -> list[str]:
        """Wait for changes, and return their paths in the project."""
        changed: set[str] = set()
        while not changed:
            for change, path in next(self._changes):
                if change.name == "modified" and os.path.isdir(path):  # only its times or permissions
                    continue
                if path in self._source_folders:  # it was removed or replaced
                    changed.add(path)
                changed.update(filter(self._is_source, self._new_files(path)))
            changed.update(self._poll_env_files())
        self._source_folders.update(str(folder) for path in changed for folder in Path(path).parents)
        self._source_folders = {*filter(os.path.isdir, self._source_folders)}
        return sorted(map(self._project.relative, changed))

    def _new_files(self, path: str) -> list[str]:
        """Return a changed file, or the files of a folder that may have been moved here."""
        if not os.path.isdir(path):
            return [path]
        return [] if self._project.why_left_out(path) else [*map(str, own_modules.files_in(Path(path)))]

    def _is_source(self, path: str) -> bool:
        is_template = "templates" in Path(self._project.relative(path)).parts[:-1]
        return (path.endswith(CODE_SUFFIXES) or is_template) and not self._project.why_left_out(path)

    def _poll_env_files(self) -> list[str]:
        before = self._env_stamps
        self._env_stamps = {path: _stamp_of(path) for path in before}
        return [os.path.abspath(path) for path in before if before[path] != self._env_stamps[path]]


def _stamp_of(file: Path) -> tuple[int, int] | None:
    with contextlib.suppress(OSError):
        status = file.stat()
        return status.st_ino, status.st_mtime_ns
    return None


class AppOutput:
    """Reads the new prints of an app's executors, and the new errors of its jobs."""

    def __init__(self, client: Client, app: str) -> None:
        self._app = app
        self._client = client
        self._jobs = JobRequests(lambda: client.router.primary().connection, REPLY_S)
        self._offsets: dict[str, Offsets] | None = None
        self._errors: set[tuple[str, int, float]] | None = None
        """The failed attempts in the latest lists: the job's id, its attempts, and its end."""
        self._readers = [self._new_prints, self._new_errors]

    @contextlib.contextmanager
    def shown(self) -> Iterator[None]:
        """Print the output in a thread, within this context."""
        stopping = threading.Event()

        def follow() -> None:
            while not stopping.wait(POLL_S):
                self._show()

        self._show()
        threading.Thread(target=follow, name="app-output", daemon=True).start()
        try:
            yield
        finally:
            stopping.set()

    def _show(self) -> None:
        for read in self._readers:
            with contextlib.suppress(RaySchedError):  # the group may be restarting
                for text in read():
                    click.echo(text)

    def _new_prints(self) -> list[str]:
        group = RemoteGroup(self._client.router.primary().connection, REPLY_S)
        last = 0 if self._offsets is None else None
        lines, self._offsets, _ = group.app_logs(self._app, self._offsets or {}, last)
        return [line for line in lines if not line.startswith(_OWN_LINES)]

    def _new_errors(self) -> list[str]:
        pages = [
            self._jobs.page(jobs_pb2.ListJobs(state=state, newest_first=True, limit=LATEST_JOBS))
            for state in ("waiting", "failed")
        ]
        found = {
            (job.id, job.attempts, job.ended_at): job for page in pages for job in page.jobs if job.error
        }
        before, self._errors = self._errors, {*found}
        if before is None or not (new := [job for key, job in found.items() if key not in before]):
            return []
        own = [each for each in self._jobs.releases() if each.app == self._app]
        functions = {each.name for one in own if one.state in (SERVING, DRAINING) for each in one.functions}
        return [_error_text(job) for job in reversed(new) if job.function in functions]


def _error_text(job: jobs_pb2.Job) -> str:
    error = job.traceback.rstrip() or job.error
    if not job.ended_at:
        return f"Attempt {job.attempts} of {job.function} failed, and will be retried:\n{error}"
    return f"Job {job.id} of {job.function} failed:\n{error}"
