"""The command `ray-sched sim`."""

from __future__ import annotations

import csv
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from ray_sched.cli.main import main
from tests.commands import run

SMALL = ("--executors", "6", "--duration-s", "6", "--warm-up-s", "1")


def sim(*arguments: str) -> Result:
    return CliRunner().invoke(main, ["sim", *SMALL, *arguments])


def rows(folder: Path, *arguments: str) -> tuple[str, list[dict[str, str]]]:
    """Return the output and the rows of the CSV file."""
    result = sim(*arguments, "--csv", str(folder / "sim.csv"))
    assert result.exit_code == 0, result.output
    with (folder / "sim.csv").open() as file:
        return result.output, list(csv.DictReader(file))


@pytest.mark.slow
def test_all_installed_policies_are_compared(tmp_path: Path) -> None:
    output, policies = rows(tmp_path, "--references", "1")
    assert output.startswith("6 executors on 2 nodes, 1 scheduler group, 30 calls/s, 6 s including")
    assert [row["policy"] for row in policies] == ["locality", "random", "round-robin"]
    for row in policies:
        assert int(row["arrivals"]) == int(row["completed"]) + int(row["refused"])
        assert 0 < float(row["p50_ms"]) <= float(row["p99_ms"])
        assert 0 < float(row["hit_rate"]) < 1
        assert row["policy"] in output


@pytest.mark.slow
def test_a_field_of_the_scenario_or_a_setting_can_vary(tmp_path: Path) -> None:
    output, (idle, busy) = rows(tmp_path, "--policy", "random", "--vary", "load=0.2, 0.4")
    assert "1 scheduler group, 12 to 24 calls/s, 6 s including" in output
    assert (idle["load"], busy["load"]) == ("0.2", "0.4")
    assert float(idle["utilization"]) < float(busy["utilization"])
    _, (refuse, keep) = rows(
        tmp_path,
        *("--policy", "random", "--reports", "original", "--load", "2", "--duration-s", "20"),
        *("--set", "policy.max_utilization=0.7", "--vary", "policy.overload=refuse,keep-last"),
    )
    assert int(refuse["refused"]) > 0 == int(keep["refused"])
    assert float(keep["left_out"]) > 0


@pytest.mark.nightly
def test_a_cluster_grows_for_a_peak_and_shrinks_afterwards(tmp_path: Path) -> None:
    day = ("--arrivals", "day", "--duration-s", "1800", "--load", "0.25", "--service-ms", "5000")
    nodes = ("--executors", "20", "--node-start-s", "30", "--set", "executor.idle_timeout_s=60")
    timeline = tmp_path / "day.csv"
    _, (row,) = rows(tmp_path, "--policy", "random", *day, *nodes, "--timeline", str(timeline))
    assert int(row["refused"]) == 0
    with timeline.open() as file:
        moments = [
            {name: int(value) for name, value in m.items() if name != "policy"} for m in csv.DictReader(file)
        ]
    present = [moment["present"] for moment in moments]
    assert max(present) == 20
    assert max(present[:300] + present[-60:]) <= 5
    starting = next(moment for moment in moments if moment["wanted"] > 10)
    assert starting["present"] < starting["wanted"], "nodes take time to start"


@pytest.mark.slow
def test_the_same_seed_gives_the_same_bytes_whatever_the_hash_seed(tmp_path: Path) -> None:
    written = []
    for number in ("1", "2"):
        file = tmp_path / f"{number}.csv"
        subprocess.run(
            [
                *(sys.executable, "-m", "ray_sched.cli.main", "sim", *SMALL, "--csv", str(file)),
                *("--references", "2", "--schedulers", "2", "--functions", "2", "--load", "0.8"),
            ],
            env={**os.environ, "PYTHONHASHSEED": number},
            check=True,
            capture_output=True,
            timeout=110,
        )
        written.append(file.read_bytes())
    assert written[0] == written[1]


@pytest.mark.slow
def test_another_seed_gives_other_figures() -> None:
    one, two = (sim("--policy", "random", "--seed", seed).output.splitlines()[-1] for seed in "12")
    assert one != two


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["--policy", "best"], "--policy: policy.name must be one of"),
        (["--set", "policy.window=3"], "--set: unknown setting policy.window; did you mean policy.window_s?"),
        (["--set", "policy.window_s"], "--set must be NAME=VALUE, got 'policy.window_s'"),
        (["--set", "load=3"], "--set: load is a scenario option: pass it as --load"),
        (
            ["--vary", "laod=1,2"],
            "--vary: laod is neither a scenario option nor a setting; did you mean load?",
        ),
        (["--vary", "load=1,x"], "--vary: invalid value 'x' for load"),
        (["--vary", "policy.window_s=x"], "--vary: policy.window_s must be a finite number, got 'x'"),
        (["--vary", "schedulers=1,9"], "schedulers must be at most one for each"),
        (["--trace", "none.csv"], "none.csv: No such file"),
        (["--csv", "no/sim.csv"], "--csv: no/sim.csv cannot be written: No such file"),
    ],
)
def test_errors_are_one_line(
    arguments: list[str], words: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    result = sim(*arguments)
    assert result.exit_code == 2
    (error,) = [line for line in result.output.splitlines() if line.startswith("ray-sched: ")]
    assert words in error


@pytest.mark.parametrize("option", ["--timeline", "--csv"])
@pytest.mark.slow
def test_only_an_earlier_output_is_overwritten(tmp_path: Path, option: str) -> None:
    file = tmp_path / "run"
    for content in '{"traceEvents": []}', "time_s,dag\n0,0\n":
        file.write_text(content)
        result = sim(option, str(file))
        assert (result.exit_code, file.read_text()) == (2, content)
        assert "--trace" in result.output
    file.write_text("")
    for policy in "random", "locality":
        assert sim("--policy", policy, "--node-start-s", "1", option, str(file)).exit_code == 0
        assert file.read_text().splitlines()[1].startswith(policy)


@pytest.mark.slow
def test_the_share_of_calls_on_labelled_nodes_is_shown(tmp_path: Path) -> None:
    arguments = ("--policy", "random", "--label", "disk=ssd", "--vary", "labelled-nodes=1,2")
    output, (one, both) = rows(tmp_path, *arguments)
    assert 0.3 < float(one["labelled_share"]) < 0.7
    assert both["labelled_share"] == "1"
    assert output.endswith("100.0 %\n")
    assert "label must be NAME=VALUE, got 'ssd'" in sim("--label", "ssd").output


@pytest.mark.slow
def test_options_go_to_the_custom_policy_and_its_errors_are_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("labels.py").write_text("""
from ray_sched.policy import Policy, Prefer
class ByLabel(Policy):
    def __init__(self, wait_s): self.wait_s = wait_s
    def place_call(self, call, candidates):
        return Prefer([each for each in candidates.all if each.labels.get("disk") == "ssd"], self.wait_s)
""")
    policies = "--policy", "random", "--policy", "labels:ByLabel", "--vary", "policy.options.wait_s=60,-1"
    done = run("sim", *SMALL, *policies, "--label", "disk=ssd", "--csv", "sim.csv")
    assert done.returncode == 1
    assert re.search(r"labels:ByLabel with policy.options.wait_s=-1 failed in \d+ .*ValueError", done.stderr)
    _, good, _, faulty = csv.DictReader(Path("sim.csv").read_text().splitlines())
    assert (good["labelled_share"], good["policy_errors"]) == ("1", "0")
    assert int(faulty["policy_errors"]) >= int(faulty["completed"]) > 0


@pytest.mark.slow
def test_the_command_of_the_example_policy_shows_more_cache_hits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(Path(__file__).parents[2] / "examples")
    (command,) = re.findall(r"ray-sched (sim .*)", Path("rendezvous.py").read_text().replace("\\\n", ""))
    done = run(*command.split(), "--duration-s", "20", "--csv", str(tmp_path / "sim.csv"))
    assert done.returncode == 0, done.stderr
    default, example = csv.DictReader((tmp_path / "sim.csv").read_text().splitlines())
    assert float(default["hit_rate"]) < 0.8 < 0.95 < float(example["hit_rate"])


@pytest.mark.slow
def test_calls_run_near_their_data_under_a_load_that_misses_would_not_allow(tmp_path: Path) -> None:
    scenario = "--call one-shot --references 1 --keys 300 --skew 0 --cache-keys 50 --miss-ms 200 --load 0.4"
    file = tmp_path / "sim.csv"
    done = run("sim", *scenario.split(), "--policy", "locality", "--duration-s", "20", "--csv", str(file))
    assert done.returncode == 0, done.stderr
    (row,) = csv.DictReader(file.read_text().splitlines())
    assert float(row["hit_rate"]) >= 0.9 and float(row["p50_ms"]) <= 160 and float(row["p99_ms"]) <= 800
