"""Ray's own functions judge the environments of our head nodes. Nothing here sends a request."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import requests
import yaml
from ray._common.usage import usage_lib

from ray_sched.cli.node.ray_command import RayCommand
from ray_sched.ray_access import ray_environment

DEPLOY = Path(__file__).parents[2] / "deploy"
HEAD = RayCommand(["ray", "start", "--head"])


def of_kuberay() -> dict[str, str]:
    cluster = next(yaml.safe_load_all((DEPLOY / "kuberay.yaml").read_text()))
    (head,) = cluster["spec"]["headGroupSpec"]["template"]["spec"]["containers"]
    return {each["name"]: each.get("value", "") for each in head["env"]}


ENVIRONMENTS = {
    "up": ray_environment.for_own_cluster({}),
    "node": HEAD.variables({}),
    "kuberay": of_kuberay(),
}


@pytest.mark.parametrize("head", ENVIRONMENTS)
def test_a_head_collects_no_statistics_and_has_no_address_for_a_report(
    head: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("os.environ", {"HOME": str(tmp_path), **ENVIRONMENTS[head]})
    assert not usage_lib.usage_stats_enabled()
    with pytest.raises(requests.exceptions.MissingSchema):
        requests.Request("POST", usage_lib._usage_stats_report_url()).prepare()


def test_the_flag_of_a_head_overrides_the_variable_that_ray_up_sets() -> None:
    assert "--disable-usage-stats" in HEAD.words("127.0.0.9")


def test_the_images_cluster_file_keeps_ray_from_asking_for_metadata(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: list[bool] = []
    monkeypatch.setattr(usage_lib, "get_cloud_from_metadata_requests", lambda: asked.append(True))
    usage_lib.get_cluster_config_to_report(str(DEPLOY / "ray_bootstrap_config.yaml"))
    assert not asked
    usage_lib.get_cluster_config_to_report(str(tmp_path / "missing.yaml"))
    assert asked
    steps = r"useradd --create-home .* ray .*WORKDIR /home/ray\n.*COPY deploy/ray_bootstrap_config.yaml \./"
    assert re.search(steps, (DEPLOY / "Dockerfile").read_text(), re.DOTALL)
