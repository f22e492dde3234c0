"""`ray_sched.start`, and kinds of executors on one machine."""

import json
import os
import shutil
import signal
import subprocess
import sys
import sysconfig
import time
import venv

import httpx
import pytest

import ray_sched
from ray_sched.blobs.shared_memory import shared_folder
from ray_sched.client.transport.port_probe import listening
from ray_sched.config.cores import usable_cores
from ray_sched.journal.runtime_folder import runtime_folder
from tests.commands import run
from tests.waiting import eventually

pytestmark = [pytest.mark.nightly, pytest.mark.slow]

KINDS = {
    "big": {"num_cpus": 2, "memory": "10MB", "max_count": 1, "runtime_env": {"env_vars": {"SIZE": "big"}}},
    "far": {"labels": {"zone": "moon"}},
    "broken": {"runtime_env": {"pip": ["--no-index", "no-such-package"]}},
    "bare": {"runtime_env": {"env_vars": {"WITHOUT": "ray_sched"}}},
    "trainer": {"num_gpus": 1},
}
SURROUNDINGS = {
    # A Ray job with a working_dir, which only the job's own cluster has.
    "RAY_JOB_CONFIG_JSON_ENV_VAR": json.dumps({"runtime_env": {"working_dir": "gcs://_ray_pkg_0123.zip"}}),
    "RAY_EXPERIMENTAL_NOSET_CUDA_VISIBLE_DEVICES": "1",
    # Three GPUs.
    "RAY_OVERRIDE_RESOURCES": json.dumps({"GPU": 3}),
    "CUDA_VISIBLE_DEVICES": "4,5,6",
}
SITE = """
import os, sys

cores = os.cpu_count()
os.cpu_count = lambda: cores + 8  # the others belong to other users
if "WITHOUT" in os.environ:
    sys.modules[os.environ["WITHOUT"]] = None
"""


def small_environment(folder):
    """Return the Python of an environment that only refers to the packages of this one.

    Ray copies the whole environment for a kind with `pip`.
    """
    venv.create(folder, symlinks=True)
    (packages,) = folder.glob("lib/python*/site-packages")
    (packages / "others.pth").write_text(f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})")
    return str(folder / "bin" / "python")


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("RAY_SCHED_STATE_DIR", str(tmp_path_factory.mktemp("state")))
        patch.delenv("OMP_NUM_THREADS", raising=False)
        patch.setenv("RUNTIME_ENV_RETRY_TIMES", "1")
        site = tmp_path_factory.mktemp("site")
        (site / "sitecustomize.py").write_text(SITE)
        settings = {"executor": {"kinds": KINDS, "gpu_count": 2}, "web.arguments": "hidden"}
        with pytest.MonkeyPatch.context() as surroundings:
            surroundings.setenv("PYTHONPATH", str(site), prepend=os.pathsep)
            surroundings.setattr(sys, "executable", small_environment(tmp_path_factory.mktemp("environment")))
            for name, value in SURROUNDINGS.items():
                surroundings.setenv(name, value)
            before = dict(os.environ)
            client = ray_sched.start(settings, executors=3)
            after = dict(os.environ)
        with client:
            assert after == before
            yield client
        assert not listening(client.group.host)
        for folder in (runtime_folder(), shared_folder()):
            assert [*folder.glob(f"*{client.group.host}*")] == []


@pytest.fixture(scope="module")
def http(client):
    base, _, token = client.group.url.partition("?token=")
    with httpx.Client(
        base_url=base, headers={"Authorization": f"Bearer {token}"}, timeout=60, trust_env=False
    ) as http:
        yield http


def make_size():
    return lambda *before: [*(before[0] if before else ()), os.environ.get("SIZE")]


def test_functions_run_on_their_kinds(client):
    usual, big = client.function(make_size()), client.function(make_size(), executor="big")
    thread = client.function(lambda: ray_sched.library().getid()[1])
    assert thread.options(executor="gpu")().result(120) in (1, 2)
    assert big().result(120) == usual.options(executor="big")().result(60) == ["big"]
    assert usual().result(60) == big.options(executor="cpu")().result(60) == [None]
    assert list(client.map(big, [[]] * 100)) == [["big"]] * 100

    @client.dag
    def long(sizes):
        for step in range(30):
            sizes = (big if 10 <= step < 20 else usual)(sizes)
        return sizes

    assert long([]).result(60) == [None] * 10 + ["big"] * 10 + [None] * 10


def test_each_executor_has_a_gpu_that_ray_gives_to_no_other(client):
    @client.function(executor="gpu")
    def gpu():
        time.sleep(0.05)  # so that the next call goes to the other executor
        return os.getpid(), os.environ["CUDA_VISIBLE_DEVICES"]

    seen = {gpu.options(executor="trainer")().result(120)}
    eventually(lambda: seen.update(f.result(60) for f in [gpu(), gpu()]) or len(seen) == 3, "both have run")
    assert sorted(device for _, device in seen) == ["4", "5", "6"]


def test_functions_with_setup_share_the_gpus_of_ordinary_executors(client):
    def gpu():
        return os.getpid(), os.environ["CUDA_VISIBLE_DEVICES"]

    models = [client.function(gpu, name=name, setup=dict, executor="trainer") for name in ("one", "other")]
    seen = {each().result(120) for each in [*models, client.function(gpu, executor="trainer")]}
    for model in models:
        client.remove(model.name)
    assert len(seen) == 3 and len({device for _, device in seen}) == 1


def test_a_function_has_an_unchanged_ray_with_the_usable_cores(client):
    @client.function
    def look():
        import ray
        from ray.util import serialization_addons

        return ray.cluster_resources()["CPU"], serialization_addons.apply.__module__

    assert look().result(60) == (usable_cores(), "ray.util.serialization_addons")


def test_a_function_can_use_rays_serializers_and_the_actors_of_its_group(client, http):
    @client.function
    def bytes_of_a_row():
        import pyarrow as pa
        from ray import cloudpickle

        return len(cloudpickle.dumps(pa.table({"x": range(100_000)}).slice(0, 1)))

    @client.function
    def status(name):
        from ray_sched.cluster.group import Group

        return Group.attach(name).status(60)

    assert bytes_of_a_row().result(60) < 10_000
    actors = status(client.group.host).result(120)
    assert len([role for role in actors if not role.startswith("executor")]) == 7


def test_a_named_function_has_its_kind_for_all_callers_and_after_restarts(client, http):
    client.function(make_size(), name="size", executor="big")
    assert http.post("functions/size").json() == ["big"]
    client.register_dag("sizes", ["size"])
    assert client.call_dag("sizes").result(60) == ["big"]
    actors = json.loads(run("status", "--json", "--host", client.group.host).stdout)["actors"]
    for role in ("scheduler", "ingress"):
        os.kill(actors[role]["pid"], signal.SIGKILL)
    eventually(lambda: not os.path.exists(f"/proc/{actors['ingress']['pid']}"), "it has ended")
    eventually(lambda: client.call_dag("sizes").exception(60) is None, "both are back")
    assert client.function("size")().result(60) == ["big"]
    client.function(make_size(), name="size")
    assert http.post("functions/size").json() == [None]


def test_numpy_has_a_thread_for_each_cpu(client):
    @client.function
    def threads():
        import numpy  # noqa: F401
        import threadpoolctl

        return os.environ["OMP_NUM_THREADS"], threadpoolctl.threadpool_info()[0]["num_threads"]

    assert threads().result(60) == ("1", 1)
    assert threads.options(executor="big")().result(120) == ("2", min(2, len(os.sched_getaffinity(0))))


@pytest.mark.parametrize(
    ("kind", "words"),
    [
        ("huge", "use one of cpu, gpu, big, far, broken"),
        ("far", "use a machine with the label zone=moon"),
        ("bare", "fix executor.kinds.bare: its environment needs ray_sched"),
        ("broken", "fix executor.kinds.broken: .*no-such-package"),
    ],
)
def test_a_kind_that_cannot_run_is_refused_in_words(client, kind, words):
    function = client.function(abs, executor=kind)
    with pytest.raises(ray_sched.RefusedError, match=words):
        function(1).result(200)
    with pytest.raises(ray_sched.RefusedError, match=words):
        client.dag(lambda x: [function(x)])(1).result(200)


def test_the_prints_of_a_call_are_kept_and_its_arguments_can_be_hidden(client, http):
    future = client.submit(lambda secret: print("hello"), "password")
    future.result(60)
    assert run("logs", future.id, "--host", client.group.host).stdout == "[<lambda>] hello\n"
    details = http.get(f"api/calls/{future.id}")
    assert details.json()["prints"] == ["[<lambda>] hello"] and "password" not in details.text


def test_an_async_function_that_blocks_is_stopped_too(client):
    async def blocks():
        time.sleep(600)

    with pytest.raises(ray_sched.TimeLimitError):
        client.function(blocks).options(time_limit_s=0.1)().result(60)
    assert client.submit(abs, -1).result(60) == 1


def test_a_normal_end_waits_for_the_calls_of_its_own_group(tmp_path):
    code = """
import pathlib, time, numpy, ray_sched

def save(data, file):
    time.sleep(1)
    file.write_text(str(len(data)))

client = ray_sched.start({"web.port": 0}, executors=1)
client.submit(save, client.submit(numpy.ones, 100_000), pathlib.Path("first").absolute())
client.submit(save, numpy.ones(200_000), pathlib.Path("second").absolute())
"""
    environment = {**os.environ, "RAY_SCHED_STATE_DIR": str(tmp_path)}
    subprocess.run([sys.executable, "-c", code], cwd=tmp_path, env=environment, check=True)
    assert [(tmp_path / name).read_text() for name in ("first", "second")] == ["100000", "200000"]


@pytest.mark.usefixtures("without_extras")
def test_the_group_starts_below_uv_run_and_ends_with_a_program_that_is_killed(tmp_path):
    code = "import os, ray_sched; print(ray_sched.start().group.host, flush=True); os.kill(os.getpid(), 9)"
    (tmp_path / "pyproject.toml").write_text('[project]\nname = "program"\nversion = "1"\n')
    (tmp_path / "subfolder").mkdir()
    # Ray looks for these words in the commands of a program's ancestors.
    (tmp_path / "subfolder" / "run").write_text(f"{sys.executable} -c '{code}'; exit")
    host = subprocess.run(
        ["uv", "run", "program.py"],
        executable=shutil.which("sh"),
        cwd=tmp_path / "subfolder",
        env={**os.environ, "RAY_SCHED_STATE_DIR": str(tmp_path), "RAY_ENABLE_UV_RUN_RUNTIME_ENV": "1"},
        capture_output=True,
        check=False,
        text=True,
    ).stdout
    assert host.startswith("127.")
    eventually(lambda: not listening(host.strip()) and not [*tmp_path.rglob("*.json")], "the group ends")


def test_connect_names_both_ways_to_a_group():
    with pytest.raises(ray_sched.NotRunningError, match=r"`ray-sched up` .* or use ray_sched\.start\(\)"):
        ray_sched.connect("127.0.8.99", timeout_s=0.1)


def test_a_timeline_can_be_written_at_once_and_without_the_page(tmp_path, monkeypatch):
    monkeypatch.setenv("RAY_SCHED_STATE_DIR", str(tmp_path))
    with ray_sched.start({"web.port": 0}, executors=1) as client:
        (future := client.submit(abs, 1)).result()
        client.timeline(tmp_path / "run.json")
    assert future.id in (tmp_path / "run.json").read_text()
