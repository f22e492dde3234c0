"""The commands `schedule`, `schedules` and `unschedule`."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import click

from ray_sched.cli.arguments import json_value_of
from ray_sched.cli.common import connect_to, host_option, keys_option, print_lines
from ray_sched.errors import RefusedError


def _json_of(kind: type, example: str) -> Callable[[object, object, str | None], Any]:
    def parse(context: object, option: object, text: str | None) -> Any:
        try:
            value = kind() if text is None else json_value_of(text)
        except ValueError as error:
            raise click.BadParameter(f"expected JSON, such as '{example}': {error}") from None
        if not isinstance(value, kind):
            raise click.BadParameter(f"expected JSON, such as '{example}'")
        return value

    return parse


@click.command()
@click.argument("name")
@click.argument("function")
@click.argument("cron")
@click.option(
    "--args", metavar="JSON", callback=_json_of(list, "[17]"), help="Positional arguments, as a JSON array."
)
@click.option(
    "--kwargs",
    metavar="JSON",
    callback=_json_of(dict, '{"order": 17}'),
    help="Keyword arguments, as a JSON object.",
)
@click.option(
    "--timezone", metavar="ZONE", help="Time zone of CRON.  [default: TIME_ZONE for a Django task, else UTC]"
)
@host_option
@keys_option
def schedule(name: str, function: str, cron: str, host: str | None, keys: Path | None, **rest: Any) -> None:
    """Enqueue a periodic job whenever a cron expression matches.

    An existing schedule NAME is replaced. FUNCTION is the name of a deployed or registered function. Quote
    CRON, as in "30 2 * * *".
    """
    from ray_sched.cli import job_lists

    with connect_to(host, keys) as client:
        client.schedule(name, function, cron, **rest)
        print_lines(job_lists.of_schedules([each for each in client.schedules() if each.name == name], False))


@click.command()
@host_option
@keys_option
@click.option("--json", "as_json", is_flag=True, help="Print a JSON object for each schedule.")
def schedules(host: str | None, keys: Path | None, as_json: bool) -> None:
    """List schedules. Times are local.

    SKIPPED counts the runs that were skipped because the previous job had not finished.
    """
    from ray_sched.cli import job_lists

    with connect_to(host, keys) as client:
        print_lines(job_lists.of_schedules(client.schedules(), as_json))


@click.command()
@click.argument("name")
@host_option
@keys_option
def unschedule(name: str, host: str | None, keys: Path | None) -> None:
    """Remove a schedule. Jobs that it has enqueued are not affected."""
    with connect_to(host, keys) as client:
        if not client.unschedule(name):
            raise RefusedError(f"there is no schedule {name!r}: `ray-sched schedules` lists all of them")
    click.echo(f"Removed {name}.")


COMMANDS: Final = schedule, schedules, unschedule
