"""The commands for apps: `deploy`, `apps`, `rollback` and `remove`."""

from __future__ import annotations

import contextlib
import io
import logging
import os
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import click

from ray_sched.cli.common import connect_to, host_option, keys_option
from ray_sched.config.sizes import bytes_in


def _executors(context: object, option: object, text: str) -> tuple[int, int | None]:
    found = re.fullmatch(r"(\d{1,9})(:(\d{1,9})?)?", text)
    if found is None:
        raise click.BadParameter("give MIN:MAX, such as 1:8, or MIN: without a maximum, or one number")
    least, most = found[1], found[3] if found[2] else found[1]
    return int(least), None if most is None else int(most)


def _size(context: object, option: object, text: str | None) -> int | None:
    try:
        return None if text is None else bytes_in(text)
    except ValueError as allowed:
        raise click.BadParameter(f"give {allowed}") from None


def variables_in(file: Path) -> dict[str, str]:
    """Return the variables that python-dotenv reads in a file. Errors show no line: it may be secret."""
    from dotenv import dotenv_values
    from dotenv.parser import parse_stream

    try:
        text = file.read_text("utf-8-sig")
    except UnicodeDecodeError:
        raise click.UsageError(f"{file} is not text in UTF-8") from None
    for statement in parse_stream(io.StringIO(text)):
        if statement.error:  # python-dotenv would go on without the variable
            source, number = statement.original
            number += source.removesuffix(source.lstrip()).count("\n")
            raise click.UsageError(f"{file}, line {number}: write NAME=VALUE, and close each quote")
    values = dotenv_values(stream=io.StringIO(text))
    return {name: value for name, value in values.items() if value is not None}


def _environment(files: Sequence[Path], given: Sequence[str]) -> dict[str, str]:
    variables: dict[str, str] = {}
    for file in files:
        variables.update(variables_in(file))
    for each in given:
        name, has_value, value = each.partition("=")
        if not has_value and name not in os.environ:
            raise click.UsageError("--env: give NAME=VALUE, or the NAME of a variable that is set")
        variables[name] = value if has_value else os.environ[name]
    return variables


def _list_files(modules: Sequence[str], env: dict[str, str], options: dict[str, Any]) -> None:
    from ray_sched.code.project import project_of
    from ray_sched.wire.apps_pb2 import ReleaseSettings

    named = {name: options[name] for name in ("django", "setup", "around")}
    settings = ReleaseSettings(modules=modules, env=env, **named)
    project = project_of(settings, ".", options["include"], options["exclude"])
    click.echo(os.fsencode("\n".join([*project.listing(), f"The release would have {project.summary()}."])))
    project.check_size()


@contextlib.contextmanager
def _showing_progress() -> Iterator[None]:
    """Print all that the client logs about a deployment, on the standard error."""
    log, handler = logging.getLogger("ray_sched.client.uploads.deployments"), logging.StreamHandler()
    log.setLevel(logging.INFO)
    log.addHandler(handler)
    try:
        yield
    finally:
        log.removeHandler(handler)
        log.setLevel(logging.NOTSET)


@click.command()
@click.argument("modules", metavar="[MODULE]...", nargs=-1)
@click.option(
    "--django",
    metavar="SETTINGS",
    help="Module with Django's settings. Without MODULE, the app has the tasks of all installed apps.",
)
@click.option("--app", metavar="NAME", help="Name of the app.  [default: the first module's top package]")
@click.option(
    "--env",
    metavar="NAME[=VALUE]",
    multiple=True,
    help="Variable of the environment; without VALUE, the one of this shell. Can be repeated.",
)
@click.option(
    "--env-file",
    metavar="FILE",
    multiple=True,
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="File with variables, as python-dotenv reads it. --env overrides them. Can be repeated.",
)
@click.option(
    "--include",
    metavar="PATTERN",
    multiple=True,
    help="Files that the release gets although git ignores them, as in .gitignore. Can be repeated.",
)
@click.option(
    "--exclude",
    metavar="PATTERN",
    multiple=True,
    help="Files that the release does not get. Can be repeated.",
)
@click.option("--dry-run", is_flag=True, help="Only list the files, and what is left out and why.")
@click.option("--setup", metavar="MODULE:FUNCTION", help="Each executor calls it before the imports.")
@click.option("--around", metavar="MODULE:FUNCTION", help="It returns a context manager for each attempt.")
@click.option(
    "--executors",
    metavar="MIN:MAX",
    default="1:",
    callback=_executors,
    help="Least and most executors.  [default: 1, and as many as the kind allows]",
)
@click.option("--kind", metavar="NAME", default="cpu", show_default=True, help="What each executor needs.")
@click.option(
    "--max-calls", metavar="N", type=click.IntRange(min=1), help="Replace an executor after so many calls."
)
@click.option(
    "--max-memory",
    metavar="SIZE",
    callback=_size,
    help="Replace an executor that uses more memory after a call, such as 2GB.",
)
@click.option(
    "--timeout-s",
    metavar="SECONDS",
    type=click.FloatRange(min=0.01),
    default=600.0,
    show_default=True,
    help="Time that an executor has to get ready.",
)
@host_option
@keys_option
def deploy(
    modules: Sequence[str],
    env: Sequence[str],
    env_file: Sequence[Path],
    dry_run: bool,
    host: str | None,
    keys: Path | None,
    **settings: Any,
) -> None:
    """Run the functions of these modules as an app, in processes of its own.

    Run it in the project's folder. The release has that folder's files, less what git would ignore. The
    command returns when the new release serves. If that does not get ready, the command shows why and exits
    with 1, and the earlier release still serves.
    """
    if not modules and not settings["django"]:
        raise click.UsageError("name a MODULE, such as shop.tasks, or give --django SETTINGS")
    variables = _environment(env_file, env)
    if dry_run:
        _list_files(modules, variables, settings)
        return
    with connect_to(host, keys) as client, _showing_progress():
        release = client.deploy(*modules, env=variables, **settings)
    click.echo(f"Release {release.number} of {release.app} serves:")
    click.echo("\n".join(f"  {name}" for name in sorted(release.functions)))


@click.command()
@host_option
@keys_option
@click.option("--json", "as_json", is_flag=True, help="Print a JSON object for each release.")
def apps(host: str | None, keys: Path | None, as_json: bool) -> None:
    """List the releases of all apps. Times are local."""
    from ray_sched.cli import job_lists

    with connect_to(host, keys) as client:
        for text in job_lists.of_releases(client.apps(), as_json):
            click.echo(text)


@click.command()
@click.argument("app")
@click.option(
    "--to",
    metavar="NUMBER",
    type=int,
    help="Release to go back to.  [default: the one that served before]",
)
@host_option
@keys_option
def rollback(app: str, to: int | None, host: str | None, keys: Path | None) -> None:
    """Go back to the files, variables and settings of an earlier release.

    That makes a new release, as `deploy` does. It names the data files that it cannot bring back.
    """
    with connect_to(host, keys) as client, _showing_progress():
        release = client.rollback(app, to)
    click.echo(f"Release {release.number} of {app} serves. It is a copy of release {release.copy_of}.")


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
    click.echo(f"{name} is removed.")


COMMANDS = deploy, apps, rollback, remove
