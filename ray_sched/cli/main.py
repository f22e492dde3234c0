"""The command line, `ray-sched`. Commands import what they need, so that they start quickly."""

from __future__ import annotations

import contextlib
import json
import os
import queue
import signal
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, NoReturn

import click
from click.core import ParameterSource

from ray_sched.cli import apps, copying, job_commands, schedule_commands, tokens
from ray_sched.cli.arguments import value_of
from ray_sched.cli.common import (
    connect_to,
    host_option,
    keys_option,
    load_config,
    policy_flags,
    policy_option,
    print_lines,
)
from ray_sched.cli.node.commands import node
from ray_sched.cluster.launch import config_loading
from ray_sched.cluster.launch.policy_check import with_checked_policy
from ray_sched.config import Config
from ray_sched.errors import ExecutionError, RaySchedError
from ray_sched.sim.scenario_options import SimulationCommand, cases, each_policy, scenario_options
from ray_sched.wire.ports import LAYOUTS

_WATCH_S: Final = 1.0

_address = click.option(
    "--address",
    metavar="HOST:PORT",
    help="Address of the group's Ray cluster, if the group was started from another machine.",
)
_timeout = click.option(
    "--timeout-s",
    metavar="SECONDS",
    type=click.FloatRange(min=0.01),
    default=30.0,
    show_default=True,
    help="Timeout for the result.",
)


_MEANT: Final = {"start": "up", "worker": "up", "stop": "down"}
"""Our commands for the names that other programs use."""


class _Commands(click.Group):
    """Prints errors in one line. The exit code is 2 for an invalid setting, and otherwise 1."""

    def resolve_command(self, ctx: click.Context, args: list[str]) -> Any:
        if args and args[0] in _MEANT and not ctx.resilient_parsing:
            ctx.fail(f"No such command {args[0]!r}. Use `ray-sched {_MEANT[args[0]]}`.")
        return super().resolve_command(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except RaySchedError as error:
            from ray_sched.cluster.launch.supervisor import exit_code

            message = str(error)
            # The class of a function's own exception keeps its module.
            if isinstance(error, ExecutionError) and type(error).__module__ != ExecutionError.__module__:
                message = f"the function raised {type(error).__name__}: {message}"
            _fail(message, exit_code(error))
        except KeyboardInterrupt:
            sys.exit(130)


def _fail(message: str, code: int = 1) -> NoReturn:
    click.echo(f"ray-sched: {message}", err=True)
    sys.exit(code)


@click.group(cls=_Commands, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(package_name="ray-sched")
def main() -> None:
    """Run Python functions, and graphs of functions (DAGs), on a cluster.

    `ray-sched up` starts a scheduler with executors on this machine. Programs connect to it with
    ray_sched.connect().
    """


@main.command()
@click.option("--host", metavar="HOST", help="IP address to listen on.  [default: 127.0.0.1]")
@click.option(
    "--executors",
    metavar="N",
    help="Number of executors on this machine.  [default: one per core, at least 3; none with --address, "
    "because Ray places them]",
)
@click.option(
    "--policy",
    metavar="NAME",
    help="Scheduling policy: locality, random, round-robin or module:Class.  [default: locality]",
)
@policy_option
@click.option(
    "--kvs",
    metavar="embedded|HOST",
    help="Key-value store: embedded, or the address of an Anna routing tier.  [default: embedded]",
)
@click.option(
    "--kvs-path",
    metavar="FILE",
    help="Persist the embedded store and the jobs in this file. With Anna, only the jobs.  [default: a "
    "file for this group in the state folder]",
)
@click.option(
    "--temporary", is_flag=True, default=None, help="Start with an empty store, and discard it at the stop."
)
@click.option(
    "--join",
    metavar="HOST",
    help="Join this running group as a further scheduler, for more capacity and failover.",
)
@click.option("--mgmt", metavar="HOST", help="Address of Cloudburst's management node, if you have one.")
@click.option(
    "--schedulers",
    metavar="HOST,...",
    help="Schedulers that this machine's executors report to and serve.  [default: this group's own]",
)
@click.option(
    "--layout",
    metavar="|".join(LAYOUTS),
    help="Port layout. Use high if the classic ports are in use.  [default: classic]",
)
@click.option("--address", metavar="HOST:PORT", help="Use this existing Ray cluster instead of starting one.")
@click.option(
    "--web-host",
    metavar="HOST",
    help="Listen address of the web page and the HTTP API. Anyone who can reach it and has the token can "
    "run code here. [default: loopback only]",
)
@click.option("--no-web", is_flag=True, flag_value=0, type=int, help="Disable the web page and the HTTP API.")
@click.option(
    "--private/--no-private",
    default=None,
    help="Accept connections only from your Unix user and root.  [default: on a loopback address without "
    "access keys]",
)
@click.option(
    "--paused", is_flag=True, default=None, help="Pause all jobs until `ray-sched resume --all-jobs`."
)
@click.option("--config", "file", metavar="FILE", help="Read settings from this YAML file.")
@click.option("--detach", is_flag=True, help="Run the group in the background, and return when it is ready.")
def up(file: str | None, detach: bool, **options: Any) -> None:
    """Start a group: a scheduler, a key-value store and executors.

    The group runs until you press Ctrl-C, and then shuts down gracefully: running calls may finish. Press
    Ctrl-C again to stop immediately.

    Further settings are available in the YAML file and as environment variables. For example,
    RAY_SCHED_EXECUTOR_BATCH_SIZE=5 sets executor.batch_size. Options override environment variables, which
    override the file.
    """
    from ray_sched.cli import starting

    config = with_checked_policy(load_config(file, **options))
    sys.exit(starting.start(starting.with_store(config, config.group_name), detach))


@main.command()
@host_option
@_address
@click.option("--now", is_flag=True, help="Do not wait for running calls.")
@click.option(
    "--timeout-s",
    metavar="SECONDS",
    type=click.FloatRange(min=1),
    help="Timeout for the shutdown, after which all processes are killed. Default: stop_timeout_s + 60.",
)
def down(host: str | None, address: str | None, now: bool, timeout_s: float | None) -> None:
    """Stop a group, and the Ray cluster that `up` started for it.

    The shutdown is graceful: running calls have the group's stop_timeout_s to finish.
    A head node's group is stopped only if you name its host.
    """
    from ray_sched.cli import stopping

    config = load_config(host=host, address=address)
    was_running = stopping.stop(config, timeout_s, now=now)
    state = "is stopped" if was_running else "had already stopped; its address is free again"
    click.echo(f"The scheduler group on {config.host} {state}.")


@main.command()
@click.argument("file", metavar="FILE")
@host_option
@_address
@click.option(
    "--kvs-path", metavar="STORE", help="Back up this store file, even if its group was stopped or killed."
)
def backup(file: str, host: str | None, address: str | None, kvs_path: str | None) -> None:
    """Back up the store of a group, including its jobs and schedules, to one file.

    The group keeps running. An existing FILE is replaced atomically. `ray-sched up --kvs-path FILE` starts a
    group from the backup.
    """
    from ray_sched.cli.backup import store_of, write_backup

    store = kvs_path or store_of(load_config(host=host, address=address))
    size = write_backup(store, file)
    click.echo(f"{file} is a backup of {store} ({size / 1e6:.1f} MB).")


@main.command()
@click.argument("file", metavar="FILE")
@host_option
@click.option(
    "--kvs-path",
    metavar="STORE",
    help="Store file of a stopped or killed group.  [default: the one that `up` uses]",
)
def restore(file: str, host: str | None, kvs_path: str | None) -> None:
    """Restore the store of a group from a backup.

    FILE is not modified. The previous store is saved next to the new one, as STORE.before-restore-1.
    """
    from ray_sched.cli.backup import default_store, restore_backup

    kvs_path = kvs_path or default_store(load_config(host=host))
    earlier = restore_backup(file, kvs_path)
    click.echo(f"{kvs_path} is a copy of {file}.")
    if earlier:
        click.echo(f"The previous store was saved as {earlier}.")


@main.command()
@host_option
@_address
@keys_option
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--watch", is_flag=True, help="Refresh every second until Ctrl-C.")
def status(host: str | None, address: str | None, keys: Path | None, as_json: bool, watch: bool) -> None:
    """Show the queue, actors, executors, DAGs and functions of a group.

    In the table of executors, PINNED lists the functions that are loaded for DAGs. UTILIZATION is the
    fraction of the last seconds in which the executor was busy. RUNNING shows its current calls and their
    durations.
    """
    from ray_sched.cli import group_status, reading

    # A KeyboardInterrupt that is raised while Ray's own code runs can get lost. `Event.set` would wait
    # for ever if the signal came while `Event.wait` has the lock.
    signals: queue.SimpleQueue[int] = queue.SimpleQueue()
    if watch:
        signal.signal(signal.SIGINT, lambda number, _: signals.put(number))
    with reading.group_at(host, address, keys) as group:
        while signals.empty():
            state = reading.with_pauses_of_primary(group_status.of_group(group), keys)
            if watch:
                click.clear()
            click.echo(json.dumps(state, default=str) if as_json else group_status.as_tables(state))
            if not watch:
                return
            with contextlib.suppress(queue.Empty):
                signals.get(timeout=_WATCH_S)
                break
    raise KeyboardInterrupt


@main.command()
@click.option("-f", "--follow", is_flag=True, help="Follow the log until Ctrl-C.")
@click.option(
    "-n",
    "--lines",
    "last",
    metavar="N",
    type=click.IntRange(min=0),
    default=100,
    show_default=True,
    help="Number of recent lines to print.",
)
@host_option
@_address
@keys_option
@click.argument("id", metavar="[ID]", required=False)
def logs(
    id: str | None, host: str | None, address: str | None, keys: Path | None, follow: bool, last: int
) -> None:
    """Print the logs of a group, and the output of functions on all its nodes.

    With the ID of a call, print only that call's output and log records.
    """
    from ray_sched.cli import reading

    if id is not None:
        if follow:
            raise click.UsageError("--follow applies to the logs of the whole group: omit ID")
        lines = reading.first_answer(host, address, keys, lambda group: group.prints(id), bool)
        if not lines:
            _fail(f"no output is retained for call {id!r}; see: ray-sched why {id}")
        click.echo("\n".join(lines))
        return

    print_lines(reading.log_lines(host, address, keys, last, follow))


for _command in (
    *apps.COMMANDS,
    copying.copy,
    tokens.token,
    node,
    *job_commands.COMMANDS,
    *schedule_commands.COMMANDS,
):
    main.add_command(_command)


@main.command()
@click.argument("name")
@host_option
@_address
@keys_option
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of lines.")
def why(name: str, host: str | None, address: str | None, keys: Path | None, as_json: bool) -> None:
    """Show the event history of a call, a DAG, a function or an executor.

    NAME is the id of a call or the store key of its result, the name of a DAG or a function, or an executor
    as IP:THREAD.
    """
    from ray_sched.cli import reading, trace_report

    report = reading.first_answer(
        host, address, keys, lambda group: trace_report.gather(name, group.why(name)), trace_report.is_found
    )
    click.echo(json.dumps(report) if as_json else trace_report.as_text(report))
    if not trace_report.is_found(report):
        _fail(
            f"{name!r} is not known; expected the id of a call, its result key, the name of a DAG or a "
            "function, or an executor as IP:THREAD"
        )


@main.command()
@click.argument("file", metavar="FILE")
@host_option
@_address
@keys_option
@click.option(
    "--last-s",
    metavar="SECONDS",
    type=click.FloatRange(min=0, min_open=True),
    help="Write only this many seconds, up to the end of the latest attempt.",
)
def timeline(
    file: str, host: str | None, address: str | None, keys: Path | None, last_s: float | None
) -> None:
    """Write the latest attempts of all calls to a file in the Trace Event format.

    Open the file in Perfetto (ui.perfetto.dev), or replay it with `ray-sched sim --trace FILE`.
    """
    from ray_sched.cli import reading
    from ray_sched.observe.timeline import merged, write

    runs, problems = reading.timelines(host, address, keys)
    write(run := merged(runs, last_s), file)
    for member, problem in problems.items():
        click.echo(f"warning: the attempts of member {member} are missing: {problem}", err=True)
    dropped = f" {run.dropped} older ones were dropped." if run.dropped else ""
    click.echo(f"{file} has {len(run.attempts)} attempt{'s' * (len(run.attempts) != 1)}.{dropped}")


@main.group()
def keys() -> None:
    """Create access keys, which authenticate clients to a group."""


@keys.command("new")
@click.argument("name")
@click.option(
    "--dir",
    "folder",
    metavar="FOLDER",
    default="keys",
    show_default=True,
    type=click.Path(file_okay=False, path_type=Path),
    help="Folder with the access keys of the group.",
)
def keys_new(name: str, folder: Path) -> None:
    """Create the access keys of a client.

    This also creates the group's own keys if the folder has none. A group requires access keys if the setting
    security.curve points to the folder.
    """
    from ray_sched.cli import key_files

    client = key_files.new(name, folder)
    click.echo(
        f"""{name} can connect to groups with the setting security.curve: {folder.absolute()}
Move {client} to the machine of {name}, and set RAY_SCHED_KEYS to its path there.
To revoke the access of {name}, remove {folder / "clients" / f"{name}.key"}."""
    )


@main.command()
@click.argument("name")
@click.argument("args", nargs=-1)
@host_option
@keys_option
@_timeout
def call(name: str, args: Sequence[str], host: str | None, keys: Path | None, timeout_s: float) -> None:
    """Call a registered function and print its result.

    ARGS are JSON or Python literals, such as 41, true, 'text' or [1, 2]. Other words are passed as strings.
    Write -- before a negative number.
    """
    values = [*map(value_of, args)]
    with connect_to(host, keys, timeout_s) as client:
        _print_result(client.function(name)(*values).get(timeout_s=timeout_s))


@main.group()
def dag() -> None:
    """Call DAGs of functions."""


@dag.command("call")
@click.argument("name")
@click.argument("args", nargs=-1)
@click.option(
    "--arg",
    "args_by_function",
    multiple=True,
    metavar="FUNCTION=VALUE",
    help="For a DAG from register_dag: an argument for one of its source functions. Can be repeated.",
)
@click.option("--direct", is_flag=True, help="Ignored: results are always returned directly.")
@host_option
@keys_option
@_timeout
def dag_call(
    name: str,
    args: Sequence[str],
    args_by_function: Sequence[str],
    direct: bool,
    host: str | None,
    keys: Path | None,
    timeout_s: float,
) -> None:
    """Call a DAG and print its result.

    ARGS and VALUE are JSON or Python literals, such as 41, true, 'text' or [1, 2]. Other words are passed as
    strings. Write -- before a negative number.
    """
    if args and args_by_function:
        _fail("pass either ARGS or --arg, not both", 2)
    arguments: dict[str, list[Any]] = {}
    for pair in args_by_function:
        function, equals, text = pair.partition("=")
        if not equals or not function:
            _fail(f"--arg must be FUNCTION=VALUE, got {pair!r}", 2)
        arguments.setdefault(function, []).append(value_of(text))
    given = arguments or [*map(value_of, args)]
    with connect_to(host, keys, timeout_s) as client:
        _print_result(client.call_dag(name, given, direct_response=direct).get(timeout_s=timeout_s))


@main.command(cls=SimulationCommand)
@click.option(
    "--policy",
    "policies",
    multiple=True,
    metavar="NAME",
    help="Policy to simulate: a name, or module:Class. Can be repeated.  [default: all installed policies, "
    "and policy.name]",
)
@policy_option
@click.option(
    "--vary", default="", metavar="NAME=V1,V2,...", help="Run the simulation once for each of these values."
)
@click.option(
    "--set",
    "settings",
    multiple=True,
    metavar="NAME=VALUE",
    help="Override a setting, such as gossip.period_s=1. Can be repeated.",
)
@click.option("--config", "file", metavar="FILE", help="Read settings from this YAML file, as `up` does.")
@click.option("--csv", "csv_file", metavar="FILE", help="Write all results to this CSV file.")
@click.option(
    "--timeline",
    metavar="FILE",
    help="With --node-start-s: write the desired and actual number of executors for each second to this "
    "file.",
)
@scenario_options
def sim(
    policies: tuple[str, ...],
    policy_options: tuple[str, ...],
    vary: str,
    settings: tuple[str, ...],
    file: str | None,
    csv_file: str | None,
    timeline: str | None,
    **scenario: Any,
) -> None:
    """Compare policies on a simulated cluster: latency, utilization, cache hits and rejections.

    No process is started, and a simulated minute takes seconds. The simulation runs the scheduler's real
    code. docs/simulation.md describes the model and its accuracy.

    \b
    ray-sched sim
    ray-sched sim --references 2 --skew 1.2 --csv sim.csv
    ray-sched sim --trace run.json --vary executors=4,8,16
    ray-sched sim --vary load=0.3,0.5,0.7,0.9
    ray-sched sim --schedulers 4 --statuses all --vary gossip.period_s=1,5,20
    ray-sched sim --policy locality --arrivals day --duration-s 7200 --service-ms 5000 --node-start-s 60
    """
    from ray_sched.sim import replay, report
    from ray_sched.sim.world import simulate

    def load(fields: dict[str, tuple[str, Any]]) -> Config:
        return config_loading.load(file, os.environ, policy_flags(policy_options) | fields)

    for option, path in ("--csv", csv_file), ("--timeline", timeline):
        if path:
            report.check_output(option, path)
    names = [load({"policy.name": ("--policy", name)}).policy.name for name in policies]
    varied, to_run = cases(scenario, settings, vary, load)
    if is_replay := any(case.scenario.trace.lower().endswith(".json") for case in to_run):
        source = click.get_current_context().get_parameter_source
        chosen = {name for name in scenario if source(name) != ParameterSource.DEFAULT}
        chosen.add(varied.replace("-", "_"))
        to_run = [case._replace(scenario=replay.fitted(case.scenario, chosen)) for case in to_run]
        title = "\n".join(map(replay.heading, dict.fromkeys(case.scenario.trace for case in to_run)))
    else:
        title = report.heading([case.scenario for case in to_run])
    compared = [
        (case, with_checked_policy(config)) for case in to_run for config in each_policy(case.config, names)
    ]
    columns = [*(report.REPLAY_TABLE if is_replay else report.TABLE)]
    columns += [report.LABELLED] * any(case.scenario.label for case in to_run)
    width = max(12, *(len(config.policy.name) for _, config in compared))
    click.echo(f"{title}\n\n{report.header(varied, width, columns)}")
    runs = []
    for case, config in compared:
        outcome = (replay.replay if is_replay else simulate)(case.scenario, config)
        runs.append(report.Simulated(config.policy.name, case.value, outcome))
        click.echo(report.line(runs[-1], varied, width, columns))
    if csv_file:
        report.write_csv(csv_file, runs, varied)
    if timeline:
        report.write_timeline(timeline, runs, varied)
    if errors := report.policy_errors(runs, varied):
        _fail("\n".join(errors))


def _print_result(result: Any) -> None:
    click.echo(result if isinstance(result, str) else repr(result))


if __name__ == "__main__":
    main()
