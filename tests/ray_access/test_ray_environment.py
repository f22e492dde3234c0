"""The versions of Ray that are accepted, and the variables that Ray reads."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from ray_sched.errors import RaySchedError
from ray_sched.ray_access import ray_environment
from ray_sched.ray_access.ray_environment import ANY_RAY, HASH_SEED, NEWEST_RAY, OLDEST_RAY, OWN_CLUSTER


@pytest.mark.parametrize("installed", ["2.52.1", "2.62.0", "3.0.0.dev0"])
def test_a_version_that_was_not_tested_is_refused_unless_it_is_allowed(
    installed: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("importlib.metadata.version", lambda package: installed)
    monkeypatch.delenv(ANY_RAY, raising=False)
    with pytest.raises(RaySchedError, match=f"not with Ray {installed}: pip install"):
        ray_environment.check_version()
    monkeypatch.setenv(ANY_RAY, "1")
    ray_environment.check_version()


@pytest.mark.parametrize("installed", [f"{OLDEST_RAY}.0", f"{NEWEST_RAY}.0", f"{NEWEST_RAY}.1"])
def test_tested_versions_are_accepted(installed: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("importlib.metadata.version", lambda package: installed)
    ray_environment.check_version()


def test_an_own_cluster_inherits_nothing_of_another_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ray_environment, "usable_cores", lambda: 8)
    inherited = {"RAY_JOB_CONFIG_JSON_ENV_VAR": "{}", "RAY_REDIS_ADDRESS": "redis:6379", "LANG": "C"}
    more = {"LANG": "C", "RAY_worker_maximum_startup_concurrency": "8", HASH_SEED: "0"}
    assert ray_environment.for_own_cluster(inherited | {HASH_SEED: "0"}) == OWN_CLUSTER | more


@pytest.mark.parametrize(("cores", "executors", "starts"), [(2, 3, "1"), (16, 16, "1"), (64, 3, "0")])
def test_ray_starts_workers_in_advance_only_if_all_become_actors(
    cores: int, executors: int, starts: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ray_environment, "usable_cores", lambda: cores)
    assert ray_environment.for_own_cluster({}, executors)["RAY_enable_worker_prestart"] == starts


def test_each_own_cluster_gets_a_hash_seed_of_its_own() -> None:
    seeds = {int(ray_environment.for_own_cluster(given)[HASH_SEED]) for given in ({}, {}, {HASH_SEED: ""})}
    assert len(seeds) == 3 and all(0 < seed < 2**32 for seed in seeds)


def test_ray_reads_the_variables_again_and_forgets_them() -> None:
    """Fails when Ray has moved the private parts that `ray_internals.reread_variables` uses."""
    code = """
import os, ray
from ray._private import ray_constants
from ray._raylet import AuthenticationMode, get_authentication_mode
from ray_sched.ray_access.ray_environment import OWN_CLUSTER, variables

def settings():
    uses_uv = ray_constants.RAY_ENABLE_UV_RUN_RUNTIME_ENV
    return get_authentication_mode(), ray_constants.ENABLE_RAY_CLUSTER, uses_uv

before = dict(os.environ), settings()
assert settings() == (AuthenticationMode.DISABLED, True, True)
with variables(OWN_CLUSTER):
    assert settings() == (AuthenticationMode.TOKEN, False, False)
    assert ray._private.services.get_node_ip_address() == "127.0.0.1"
assert (dict(os.environ), settings()) == before
"""
    others = {name: value for name, value in os.environ.items() if name not in OWN_CLUSTER}
    subprocess.run(
        [sys.executable, "-c", code], env={**others, "RAY_AUTH_MODE": "disabled"}, check=True, timeout=60
    )
