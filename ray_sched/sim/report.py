"""The outcomes of simulations as a table and as a CSV file."""

from __future__ import annotations

import contextlib
import csv
import math
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from ray_sched.errors import ConfigError
from ray_sched.sim.elastic import Moment
from ray_sched.sim.outcome import SimulationResult
from ray_sched.sim.scenario import Scenario


class Simulated(NamedTuple):
    policy: str
    value: str
    """The value of the option that `--vary` names."""
    outcome: SimulationResult


CSV_COLUMNS: Final[dict[str, Callable[[SimulationResult], float]]] = {
    "arrivals": lambda o: o.arrivals,
    "completed": lambda o: o.completed,
    "refused": lambda o: o.refused,
    "in_flight_at_end": lambda o: o.all_in_flight,
    "mean_ms": lambda o: o.mean_s * 1e3,
    "p50_ms": lambda o: o.quantile_s(0.5) * 1e3,
    "p90_ms": lambda o: o.quantile_s(0.9) * 1e3,
    "p99_ms": lambda o: o.quantile_s(0.99) * 1e3,
    "utilization": lambda o: o.utilization,
    "utilization_least": lambda o: min(o.utilizations),
    "utilization_most": lambda o: max(o.utilizations),
    "hit_rate": lambda o: o.hit_rate,
    "left_out": lambda o: o.left_out,
    "scheduler_utilization": lambda o: o.scheduler_utilization,
    "labelled_share": lambda o: o.labelled_share,
    "policy_errors": lambda o: o.policy_errors,
    "makespan_s": lambda o: o.makespan_s,
}
_Column = tuple[str, int, Callable[[SimulationResult], str]]
TABLE: Final[tuple[_Column, ...]] = (
    ("calls", 9, lambda o: str(o.arrivals)),
    ("refused", 10, lambda o: _percent(o.refused_share)),
    ("p50 ms", 10, lambda o: _rounded(o.quantile_s(0.5) * 1e3)),
    ("p99 ms", 10, lambda o: _rounded(o.quantile_s(0.99) * 1e3)),
    ("utilization", 13, lambda o: _percent(o.utilization)),
    ("left out", 11, lambda o: _percent(o.left_out)),
    ("hit rate", 10, lambda o: _percent(o.hit_rate)),
    ("scheduler", 10, lambda o: _percent(o.scheduler_utilization)),
)
"""Title, width and text of each column."""
REPLAY_TABLE: Final[tuple[_Column, ...]] = (
    ("completed", 11, lambda o: str(o.completed)),
    ("makespan s", 12, lambda o: "-" if math.isnan(o.makespan_s) else f"{o.makespan_s:.2f}"),
    ("utilization", 13, lambda o: _percent(o.utilization)),
)
LABELLED: Final[_Column] = ("labelled", 10, lambda o: _percent(o.labelled_share))


def heading(scenarios: Sequence[Scenario]) -> str:
    """Return a sentence about the scenarios. What varies is written as a range."""

    def span(of: Callable[[Scenario], float]) -> str:
        least, most = min(map(of, scenarios)), max(map(of, scenarios))
        return f"{least:.6g}" if least == most else f"{least:.6g} to {most:.6g}"

    groups, trace = span(lambda s: s.schedulers), scenarios[0].trace
    load = f"the calls of {trace}" if trace else f"{span(lambda s: s.rate)} calls/s"
    return (
        f"{span(lambda s: s.executors)} executors on {span(lambda s: s.nodes)} nodes, {groups} scheduler "
        f"group{'' if groups == '1' else 's'}, {load}, {span(lambda s: s.duration_s)} s including "
        f"{span(lambda s: s.warm_up_s)} s of warm-up; seed {span(lambda s: s.seed)}"
    )


def header(varied: str, width: int, columns: Sequence[_Column]) -> str:
    """Return the titles of the table. `width` is that of the first column."""
    titles = "".join(f"{title:>{size}}" for title, size, _ in columns)
    return f"{'policy':<{width}}{_varied(varied, varied)}{titles}"


def line(run: Simulated, varied: str, width: int, columns: Sequence[_Column]) -> str:
    cells = "".join(f"{text(run.outcome):>{size}}" for _, size, text in columns)
    return f"{run.policy:<{width}}{_varied(varied, run.value)}{cells}"


def policy_errors(runs: Iterable[Simulated], varied: str) -> list[str]:
    """Return a line for each run in which the policy has failed."""
    return [
        f"{policy}{f' with {varied}={value}' if varied else ''} failed in {outcome.policy_errors} of its "
        f"decisions, which the default policy made instead; the last was for {outcome.last_policy_error}"
        for policy, value, outcome in runs
        if outcome.policy_errors
    ]


def _varied(varied: str, text: str) -> str:
    return f"  {text:>{max(8, len(varied))}}" if varied else ""


def _percent(share: float) -> str:
    return "-" if math.isnan(share) else f"{share * 100:.1f} %"


def _rounded(number: float) -> str:
    return "-" if math.isnan(number) else f"{number:.1f}"


def write_timeline(path: str, runs: Sequence[Simulated], varied: str) -> None:
    """Write how many executors were wanted and there in each second of each run. Raises ConfigError."""
    rows = [(run, [f"{figure:g}" for figure in moment]) for run in runs for moment in run.outcome.timeline]
    _write("--timeline", path, varied, Moment._fields, rows)


def write_csv(path: str, runs: Sequence[Simulated], varied: str) -> None:
    """Write one line for each run. Raises ConfigError."""
    rows = []
    for run in runs:
        figures = [of(run.outcome) for of in CSV_COLUMNS.values()]
        cells = ["" if math.isnan(figure) else f"{figure:.6g}" for figure in figures]
        rows.append((run, cells))
    _write("--csv", path, varied, CSV_COLUMNS, rows)


def check_output(option: str, path: str) -> None:
    """Raise ConfigError unless a file is new, empty or the output of an earlier simulation."""
    with contextlib.suppress(OSError):  # writing reports it
        if Path(path).is_file():
            with Path(path).open("rb") as file:
                start = file.read(100)
            if start and not start.startswith(b"policy,"):
                raise ConfigError(
                    f"{option}: {path} is no output of sim, and would be overwritten: choose another file, "
                    "or replay a recording with --trace"
                )


def _write(
    option: str, path: str, varied: str, titles: Iterable[str], rows: Iterable[tuple[Simulated, list[str]]]
) -> None:
    """Write a CSV file whose lines begin with the policy and the varied value of their run."""
    try:
        with Path(path).open("w", newline="", encoding="utf-8") as file:
            writer = csv.writer(file, lineterminator="\n")
            writer.writerow(["policy", *([varied] if varied else []), *titles])
            writer.writerows([run.policy, *([run.value] if varied else []), *cells] for run, cells in rows)
    except OSError as error:
        raise ConfigError(f"{option}: {path} cannot be written: {error.strerror}") from None
