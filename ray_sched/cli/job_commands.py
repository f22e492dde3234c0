"""The commands for jobs and pauses. `jobs`, `failures`, `cancel` and `retry` share their filters."""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Callable, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any, Final

import click

from ray_sched.cli.common import connect_to, host_option, keys_option, print_lines
from ray_sched.core.calls.programs import is_program
from ray_sched.core.limits.limits import ALL_JOBS
from ray_sched.errors import RefusedError

UNITS_S: Final = {"s": 1, "m": 60, "min": 60, "h": 3600, "d": 86_400}


def _age(context: click.Context, parameter: click.Parameter, text: str | None) -> timedelta | None:
    if text is None:
        return None
    parts = re.fullmatch(r"([0-9]{1,8}(?:\.[0-9]+)?) ?([a-z]+)", text)
    if parts is None or parts[2] not in UNITS_S:
        raise click.BadParameter("expected a number and a unit, such as 90s, 15min, 2h or 7d")
    return timedelta(seconds=float(parts[1]) * UNITS_S[parts[2]])


def _filters(*states: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Return a decorator that adds the filters."""
    state = click.option("--state", type=click.Choice(states), help="Select jobs in this state.")
    function = click.option("--function", metavar="NAME", help="Select jobs of this function or DAG.")
    error_type = click.option(
        "--error-type", metavar="TYPE", help="Select jobs with this type of error, as `failures` prints it."
    )
    search = click.option(
        "--search",
        metavar="TEXT",
        help="Select jobs with this id or idempotency key, or with this text in their error or recorded "
        "arguments.",
    )
    older_than = click.option(
        "--older-than",
        metavar="AGE",
        callback=_age,
        help="Select jobs that were accepted longer ago than this, such as 15min, 2h or 7d.",
    )
    return lambda command: state(function(error_type(search(older_than(command)))))


def _check_either(ids: Sequence[str], filters: dict[str, Any]) -> None:
    if bool(ids) == any(value is not None for value in filters.values()):
        raise click.UsageError("specify either ids or filters (--function, --state, --older-than, ...)")


def _count(jobs: int) -> str:
    return "1 job" if jobs == 1 else f"{jobs:,} jobs"


def _for_each(ids: Sequence[str], act: Callable[[str], str]) -> None:
    """Call `act` for each id, and print its result or refusal. Exit with 1 if any id was refused."""
    exit_code = 0
    for id in ids:
        try:
            click.echo(act(id))
        except RefusedError as error:
            click.echo(f"ray-sched: {error}", err=True)
            exit_code = 1
    sys.exit(exit_code)


@click.command()
@click.argument("ids", metavar="[ID...]", nargs=-1)
@_filters("waiting", "running", "done", "failed", "cancelled")
@host_option
@keys_option
@click.option("--json", "as_json", is_flag=True, help="Print a JSON object for each job, with its traceback.")
def jobs(ids: Sequence[str], host: str | None, keys: Path | None, as_json: bool, **filters: Any) -> None:
    """List jobs, oldest first. Times are local.

    With ids instead of filters, also show each job's recorded arguments, and the traceback and the output of
    its last failed attempt. The command exits with status 1 if an id is unknown.
    """
    from ray_sched.cli import job_lists

    if ids:
        _check_either(ids, filters)
    with connect_to(host, keys) as client:

        def in_full(id: str) -> str:
            job, _ = client.job_with_note(id)
            if job is None:
                raise RefusedError(f"no job has the id {id!r}: for an idempotency key, use --search")
            return "\n".join(job_lists.of_one_job(job, as_json))

        if ids:
            _for_each(ids, in_full)
        found = client.iter_jobs(**filters)
        print_lines(job_lists.of_jobs(found, as_json, with_arguments=bool(filters["search"])))


@click.command()
@_filters("failed")
@host_option
@keys_option
@click.option("--json", "as_json", is_flag=True, help="Print a JSON object for each row.")
def failures(host: str | None, keys: Path | None, as_json: bool, **filters: Any) -> None:
    """Count failed jobs by function and type of error. Times are local."""
    from ray_sched.cli import job_lists

    with connect_to(host, keys) as client:
        print_lines(job_lists.of_failures(client.failures(**filters), as_json))


@click.command()
@click.argument("ids", metavar="[ID...]", nargs=-1)
@_filters("waiting", "running")
@host_option
@keys_option
def cancel(ids: Sequence[str], host: str | None, keys: Path | None, **filters: Any) -> None:
    """Cancel calls or jobs, including running ones.

    Pass ids or filters. ID is a call's id (`future.id`), its idempotency key, or a program id from `ray-sched
    status`, which selects all calls of that program. Cancelling a running call ends the process that runs it.
    The command exits with status 1 if no pending call matches.
    """
    _check_either(ids, filters)
    with connect_to(host, keys) as client:

        def cancel_one(id: str) -> str:
            is_over = client.cancel_open(id) and not is_program(id)
            return f"{id} is cancelled." if is_over else f"{id} is being terminated, if it is still running."

        if ids:
            _for_each(ids, cancel_one)
        states = [job.state for job in client.cancel(**filters)]
    click.echo(f"Cancelled {_count(len(states))}.")
    if running := states.count("running"):
        click.echo(f"Still terminating: {_count(running)}.")


@click.command()
@click.argument("ids", metavar="[ID...]", nargs=-1)
@_filters("failed")
@host_option
@keys_option
def retry(ids: Sequence[str], host: str | None, keys: Path | None, **filters: Any) -> None:
    """Retry failed jobs, with the latest code and a reset retry count.

    Pass ids from `ray-sched jobs --state failed`, or filters. The command does not wait for the jobs. It
    exits with status 1 if no failed job matches.
    """
    _check_either(ids, filters)
    with connect_to(host, keys) as client:
        if ids:
            _for_each(ids, lambda id: f"{client.retry(id).id} is requeued.")
        click.echo(f"Requeued {_count(len(client.retry(**filters)))}.")


@click.command("run-now")
@click.argument("ids", metavar="[ID...]", nargs=-1)
@click.option("--schedule", metavar="NAME", help="Enqueue an additional job of this schedule.")
@host_option
@keys_option
def run_now(ids: Sequence[str], schedule: str | None, host: str | None, keys: Path | None) -> None:
    """End the delay or backoff of jobs, or run a schedule.

    Pauses, limits and locks still apply. The command does not wait for the jobs.
    """
    if bool(ids) == (schedule is not None):
        raise click.UsageError("specify either ids or --schedule NAME")
    with connect_to(host, keys) as client:
        if ids:
            _for_each(ids, lambda id: f"{client.run_now(id).id} is due.")
        click.echo(f"{client.run_now(schedule=schedule).id} is due.")


def _pause_name(name: str | None, all_jobs: bool) -> str:
    if bool(name) == all_jobs:
        raise click.UsageError("specify either NAME or --all-jobs")
    return name or ALL_JOBS


def _as_argument(name: str) -> str:
    return "--all-jobs" if name == ALL_JOBS else shlex.quote(name)


def _label(name: str) -> str:
    return "all jobs" if name == ALL_JOBS else name


@click.command()
@click.argument("name", required=False)
@click.option("--all-jobs", is_flag=True, help="Pause all jobs. Other calls still run.")
@host_option
@keys_option
def pause(name: str | None, all_jobs: bool, host: str | None, keys: Path | None) -> None:
    """Pause the jobs and calls of an app, a function, a DAG, a limit or a Django queue.

    When the command returns, no further job starts. Running jobs finish, and new ones are accepted. HTTP
    requests that would wait get status 503. The pause survives restarts, deployments and rollbacks.

    The name of a Django queue is django/BACKEND/QUEUE, such as django/default/mail.
    """
    name = _pause_name(name, all_jobs)
    with connect_to(host, keys) as client:
        client.pause(name)
    click.echo(f"Paused {_label(name)}. To continue: ray-sched resume {_as_argument(name)}")


@click.command()
@click.argument("name", required=False)
@click.option("--all-jobs", is_flag=True, help="Resume after `up --paused` or `pause --all-jobs`.")
@host_option
@keys_option
def resume(name: str | None, all_jobs: bool, host: str | None, keys: Path | None) -> None:
    """Resume paused jobs and calls.

    Other pauses stay in effect, and the command lists them. It exits with status 1 if NAME is not paused.
    """
    name = _pause_name(name, all_jobs)
    with connect_to(host, keys) as client:
        was_paused, others = client.resume(name), ", ".join(map(_label, client.pauses()))
    still = f" Still paused: {others}." if others else ""
    if not was_paused:
        raise RefusedError(f"not paused: {_label(name)}.{still}")
    click.echo(f"Resumed {_label(name)}.{still}")


COMMANDS: Final = cancel, failures, jobs, pause, resume, retry, run_now
