"""The commands for apps: `deploy`, `apps`, `rollback` and `remove`."""

from __future__ import annotations

import contextlib
import io
import logging
import os
import re
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ray_sched.cli.common import connect_to, host_option, keys_option, print_lines
from ray_sched.config.sizes import bytes_in
from ray_sched.errors import BadMessageError, DeployError
from ray_sched.releases.requirements import read_requirements
from ray_sched.wire.sizes import MAX_CALL_THREADS

if TYPE_CHECKING:
    from ray_sched.client.client import Client
    from ray_sched.releases.project import Project


def _executors(context: object, option: object, text: str) -> tuple[int, int | None]:
    found = re.fullmatch(r"(\d{1,9})(:(\d{1,9})?)?", text)
    if found is None:
        raise click.BadParameter("expected MIN:MAX such as 1:8, MIN: for no maximum, or a single number")
    least, most = found[1], found[3] if found[2] else found[1]
    return int(least), None if most is None else int(most)


def _size(context: object, option: object, text: str | None) -> int | None:
    try:
        return None if text is None else bytes_in(text)
    except ValueError as allowed:
        raise click.BadParameter(f"expected {allowed}") from None


def variables_in(*files: Path) -> dict[str, str]:
    """Return the variables that python-dotenv reads in files. A file may use those of the files before it."""
    from dotenv import dotenv_values

    text = "\n".join(statement for file in files for statement in _assignments_in(file))
    return {name: value or "" for name, value in dotenv_values(stream=io.StringIO(text)).items()}


def _assignments_in(file: Path) -> Iterator[str]:
    """Yield the statements that assign a variable. Errors show no line: it may be secret."""
    from dotenv.parser import parse_stream

    try:
        text = file.read_text("utf-8-sig")
        if "\0" in text:
            raise UnicodeError("UTF-16 or UTF-32 without a byte order mark")
    except UnicodeError:
        raise click.UsageError(f"{file} is not valid UTF-8") from None
    except OSError as error:
        raise click.UsageError(f"{file} cannot be read: {error.strerror}") from None
    for statement in parse_stream(io.StringIO(text)):
        source, number = statement.original
        if statement.error:  # python-dotenv would go on without the variable
            number += source.removesuffix(source.lstrip()).count("\n")
            raise click.UsageError(f"{file}, line {number}: expected NAME=VALUE with balanced quotes")
        if statement.value is not None:
            yield source


def _environment(files: Sequence[Path], given: Sequence[str]) -> dict[str, str]:
    variables = variables_in(*files) if files else {}
    for each in given:
        name, has_value, value = each.partition("=")
        if not has_value and name not in os.environ:
            raise click.UsageError("--env: expected NAME=VALUE, or the NAME of a variable that is set")
        variables[name] = value if has_value else os.environ[name]
    return variables


def _project(modules: Sequence[str], env: dict[str, str], options: dict[str, Any]) -> Project:
    from ray_sched.releases.project import project_of
    from ray_sched.wire.apps_pb2 import ReleaseSettings

    named = {name: options[name] for name in ("django", "setup", "around")}
    settings = ReleaseSettings(modules=modules, env=env, **named)
    return project_of(settings, ".", options["include"], options["exclude"], options["secrets"])


def _list_files(project: Project) -> None:
    click.echo(
        os.fsencode("\n".join([*project.listing(), f"The release would contain {project.summary()}."]))
    )
    project.check_size()


@contextlib.contextmanager
def _showing_progress(level: int = logging.INFO, shown: set[str] | None = None) -> Iterator[None]:
    """Print what the client logs about a deployment on the standard error, except the `shown` messages."""
    logs = [
        *map(logging.getLogger, ("ray_sched.client.uploads.deployments", "ray_sched.releases.requirements"))
    ]
    handler = logging.StreamHandler()
    seen = set() if shown is None else shown

    def is_new(record: logging.LogRecord) -> bool:
        was_shown = record.getMessage() in seen
        seen.add(record.getMessage())
        return not was_shown

    handler.addFilter(is_new)
    for log in logs:
        log.setLevel(level)
        log.addHandler(handler)
    try:
        yield
    finally:
        for log in logs:
            log.removeHandler(handler)
            log.setLevel(logging.NOTSET)


def _deploy(client: Client, modules: Sequence[str], env: dict[str, str], settings: dict[str, Any]) -> None:
    """Deploy, and print the release. Warn if this shell uses other databases than the release."""
    from ray_sched.cli.shell_databases import ShellDatabases

    with contextlib.ExitStack() as stack:
        shell = None
        if settings["django"]:
            shell = stack.enter_context(contextlib.closing(ShellDatabases(settings["django"])))
        release = client.deploy(*modules, env=env, **settings)
        click.echo(f"{release.app} release {release.number} is live:")
        click.echo("\n".join(f"  {name}" for name in sorted(release.functions)))
        for each in client.release_messages() if shell else ():
            is_deployed = (each.app, each.number) == (release.app, release.number)
            if shell and is_deployed and (warning := shell.warning(each.django, settings["timeout_s"])):
                click.echo(warning, err=True)


def _watch(
    client: Client,
    modules: Sequence[str],
    read_env: Callable[[], dict[str, str]],
    env_files: Sequence[Path],
    settings: dict[str, Any],
) -> None:
    """Deploy a draft now, and after each save, until Ctrl-C."""
    from ray_sched.cli.watching import AppOutput, SavedFiles
    from ray_sched.core.catalog.releases import default_app

    named_files = [*filter(None, [*env_files, settings["requirements"]])]
    saved = SavedFiles(_project(modules, read_env(), settings), named_files)
    app, shown = settings["app"] or default_app(modules, settings["django"]), set[str]()
    with AppOutput(client, app).shown():
        try:
            with _showing_progress(shown=shown):
                _deploy(client, modules, read_env(), settings | {"draft": True})
        except DeployError as error:
            click.echo(f"ray-sched: {error}", err=True)
        click.echo("Watching for changes. Press Ctrl-C to stop watching; the app keeps running.")
        while True:
            first, *others = saved.wait()
            click.echo(f"{first}{f' and {len(others)} more' if others else ''} changed.")
            began = time.monotonic()
            try:
                with _showing_progress(logging.WARNING, shown):
                    release = client.deploy(*modules, env=read_env(), draft=True, **settings)
            except (DeployError, BadMessageError, click.UsageError) as error:
                click.echo(f"ray-sched: {error}\nThe app is unchanged.", err=True)
            else:
                click.echo(f"{app} release {release.number} is live after {time.monotonic() - began:.1f} s.")


_force_option = click.option(
    "--force", is_flag=True, help="Go live even without a function that has waiting jobs. These jobs fail."
)


@click.command()
@click.argument("modules", metavar="[MODULE]...", nargs=-1)
@click.option(
    "--django",
    metavar="SETTINGS",
    help="Django settings module. Without MODULE, the tasks of all installed Django apps are deployed.",
)
@click.option(
    "--app", metavar="NAME", help="Name of the app.  [default: the first module's top-level package]"
)
@click.option(
    "--env",
    metavar="NAME[=VALUE]",
    multiple=True,
    help="Set an environment variable. Without VALUE, copy it from this shell. Can be repeated.",
)
@click.option(
    "--env-file",
    metavar="FILE",
    multiple=True,
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Read environment variables from a dotenv file, as python-dotenv does. Can be repeated; a file "
    "may refer to the variables of earlier files. --env takes precedence.",
)
@click.option(
    "--requirements",
    metavar="FILE",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Install the packages of this pip requirements file for the release's executors.",
)
@click.option(
    "--include",
    metavar="PATTERN",
    multiple=True,
    help="Include matching files even though git ignores them. A secret or a database needs its exact name. "
    "Uses .gitignore syntax. Can be repeated.",
)
@click.option(
    "--exclude",
    metavar="PATTERN",
    multiple=True,
    help="Exclude matching files. Can be repeated.",
)
@click.option(
    "--dry-run",
    is_flag=True,
    help="List the files that would be included, and those excluded with the reason. Do not deploy.",
)
@click.option(
    "--watch",
    is_flag=True,
    help="For development: redeploy when a file changes, and show the app's output and errors. Requires "
    "ray-sched[watch].",
)
@click.option(
    "--setup",
    metavar="MODULE:FUNCTION",
    help="Initializer that each executor calls before it imports the modules.",
)
@click.option(
    "--around",
    metavar="MODULE:FUNCTION",
    help="Function that returns a context manager, which wraps each attempt.",
)
@click.option(
    "--executors",
    metavar="MIN:MAX",
    default="1:",
    callback=_executors,
    help="Minimum and maximum number of executors.  [default: 1, and as many as the kind allows]",
)
@click.option(
    "--kind",
    metavar="NAME",
    default="cpu",
    show_default=True,
    help="Kind (executor pool) that defines the resources of each executor.",
)
@click.option(
    "--threads",
    metavar="N",
    type=click.IntRange(1, MAX_CALL_THREADS),
    help="Number of calls that each executor runs at once, for code that waits for I/O. Default: 1.",
)
@click.option(
    "--max-calls", metavar="N", type=click.IntRange(min=1), help="Recycle an executor after this many calls."
)
@click.option(
    "--max-memory",
    metavar="SIZE",
    callback=_size,
    help="Recycle an executor that uses more memory than this after a call, such as 2GB.",
)
@click.option(
    "--timeout-s",
    metavar="SECONDS",
    type=click.FloatRange(min=0.01),
    default=600.0,
    show_default=True,
    help="Timeout for an executor to become ready.",
)
@_force_option
@host_option
@keys_option
def deploy(
    modules: Sequence[str],
    env: Sequence[str],
    env_file: Sequence[Path],
    dry_run: bool,
    watch: bool,
    host: str | None,
    keys: Path | None,
    **settings: Any,
) -> None:
    """Deploy the functions of these modules as an app, on dedicated executors.

    Run it in the project folder. The release contains that folder's files, except those that git would
    ignore. The command returns when the new release is live. If the release does not become ready, the
    command prints the reason and exits with status 1, and the previous release stays live.
    """
    if not modules and not settings["django"]:
        raise click.UsageError("specify a MODULE, such as shop.tasks, or --django SETTINGS")
    variables = _environment(env_file, env)
    settings["secrets"] = env_file
    if dry_run:
        if settings["requirements"]:
            with _showing_progress():
                read_requirements(settings["requirements"])
        _list_files(_project(modules, variables, settings))
        return
    with connect_to(host, keys) as client:
        if watch:
            _watch(client, modules, lambda: _environment(env_file, env), env_file, settings)
        else:
            with _showing_progress():
                _deploy(client, modules, variables, settings)


@click.command()
@host_option
@keys_option
@click.option("--json", "as_json", is_flag=True, help="Print a JSON object for each release.")
def apps(host: str | None, keys: Path | None, as_json: bool) -> None:
    """List the releases of all apps. Times are local."""
    from ray_sched.cli import job_lists

    with connect_to(host, keys) as client:
        print_lines(job_lists.of_releases(client.apps(), as_json))


@click.command()
@click.argument("app")
@click.option(
    "--to",
    metavar="NUMBER",
    type=int,
    help="Release to roll back to.  [default: the previous live release]",
)
@_force_option
@host_option
@keys_option
def rollback(app: str, to: int | None, force: bool, host: str | None, keys: Path | None) -> None:
    """Roll back to the files, packages, environment and settings of an earlier release.

    This creates a new release, as `deploy` does. The command lists the data files that it cannot restore.
    """
    with connect_to(host, keys) as client, _showing_progress():
        release = client.rollback(app, to, force=force)
    click.echo(f"{app} release {release.number} is live. It is a copy of release {release.copy_of}.")


@click.command()
@click.argument("name")
@host_option
@keys_option
def remove(name: str, host: str | None, keys: Path | None) -> None:
    """Remove an app with its functions and releases, or a registered function.

    Running calls finish. Waiting calls and jobs fail.
    """
    with connect_to(host, keys) as client:
        client.remove(name)
    click.echo(f"Removed {name}.")


COMMANDS = deploy, apps, rollback, remove
