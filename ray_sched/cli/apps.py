"""The commands for apps: `deploy`, `apps`, `rollback` and `remove`."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

from ray_sched.cli.common import connect_to, host_option, keys_option
from ray_sched.config.sizes import bytes_in

_VARIABLE = re.compile(r"(?:export\s+)?([A-Za-z_]\w*)\s*=(.*)")
_QUOTED = re.compile(r"""(?:'([^']*)'|"((?:[^"\\]|\\.)*)")\s*(?:#.*)?""")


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
    """Return the variables in a file with lines NAME=VALUE. Errors show no line, because it may be secret."""
    try:
        lines = [line.strip() for line in file.read_text("utf-8-sig").splitlines()]
    except UnicodeDecodeError:
        raise click.UsageError(f"{file} is not text in UTF-8") from None
    variables = {}
    for number, line in enumerate(lines, 1):
        if not line or line.startswith("#"):
            continue
        found = _VARIABLE.fullmatch(line)
        value = None if found is None else _value(found[2])
        if found is None or value is None:
            raise click.UsageError(f"{file}, line {number}: write NAME=VALUE, and close quotes in their line")
        variables[found[1]] = value
    return variables


def _value(text: str) -> str | None:
    """Return a value without its quotes and its comment; None if a quote is not closed."""
    if not text.lstrip().startswith(("'", '"')):
        return re.sub(r"\s#.*", "", text).strip()
    quoted = _QUOTED.fullmatch(text.lstrip())
    if quoted is None:
        return None
    if quoted[1] is not None:
        return quoted[1]
    return re.sub(r'\\([n"\\])', lambda found: "\n" if found[1] == "n" else found[1], quoted[2])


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
    help="File with lines NAME=VALUE. --env overrides them. Can be repeated.",
)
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
    host: str | None,
    keys: Path | None,
    **settings: Any,
) -> None:
    """Run the functions of these modules as an app, in processes of its own.

    Run it in the project's folder. It returns when the new release serves. If that does not get ready, the
    command shows why and exits with 1, and the earlier release still serves.
    """
    if not modules and not settings["django"]:
        raise click.UsageError("name a MODULE, such as shop.tasks, or give --django SETTINGS")
    variables = _environment(env_file, env)
    with connect_to(host, keys) as client:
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

    That makes a new release, as `deploy` does.
    """
    with connect_to(host, keys) as client:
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
