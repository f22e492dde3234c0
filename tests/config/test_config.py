"""The sources of the configuration, and what they may contain."""

from __future__ import annotations

import pickle
import subprocess
import sys
from operator import attrgetter
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ray_sched import config
from ray_sched.cluster.launch import config_loading
from ray_sched.cluster.launch.config_loading import load
from ray_sched.config import Config, KindConfig
from ray_sched.config.fields import Field, fields
from ray_sched.errors import ConfigError


def write(folder: Path, text: str) -> Path:
    file = folder / "conf.yml"
    file.write_text(text)
    return file


def test_every_default_is_allowed_from_every_source() -> None:
    assert load(None, {"PATH": "/bin"}, {}) == Config()
    for field in fields():
        plain = list(field.default) if isinstance(field.default, tuple) else field.default
        assert load(None, {}, {field.name: ("--flag", plain)}) == Config(), field.name
        text = ",".join(plain) if isinstance(plain, list) else str(plain)
        assert load(None, {field.variable: text}, {}) == Config(), field.name
        assert field.help.endswith("."), field.name


def test_flags_override_the_environment_which_overrides_the_file(tmp_path: Path) -> None:
    file = write(tmp_path, "host: 127.0.5.1\nlayout: wide\nexecutor: {count: 1}\npolicy: {name: random}\n")
    environ = {"RAY_SCHED_EXECUTOR_COUNT": "2", "RAY_SCHED_POLICY_NAME": "round-robin"}
    config = load(file, environ, {"policy.name": ("--policy", "locality")})
    assert (config.host, config.layout) == ("127.0.5.1", "wide")
    assert (config.executor.count, config.policy.name) == (2, "locality")


def test_the_configuration_of_the_original_cloudburst_is_accepted(tmp_path: Path) -> None:
    text = """\
ip: 127.0.5.2
mgmt_ip: 127.0.5.3
executor:
  scheduler_ips:
    - 127.0.5.2
    - 127.0.5.4
  thread_id: 0
scheduler:
  routing_address: 127.0.5.5
  policy: round-robin
  metric_address: 127.0.0.1
benchmark:
  cloudburst_address: 127.0.0.1
"""
    assert load(write(tmp_path, text), {}, {}) == Config().replace(
        **{
            "host": "127.0.5.2",
            "mgmt": "127.0.5.3",
            "kvs.host": "127.0.5.5",
            "policy.name": "round-robin",
            "executor.scheduler_ips": ("127.0.5.2", "127.0.5.4"),
        }
    )


@pytest.mark.parametrize("nothing", ["NULL", "null", "'NULL'", ""])
def test_a_legacy_file_may_have_no_management_node(tmp_path: Path, nothing: str) -> None:
    assert load(write(tmp_path, f"ip: 127.0.0.1\nmgmt_ip: {nothing}\n"), {}, {}).standalone


NOT_ALLOWED = {
    "executor: {count: many}": "executor.count must be an integer, got 'many'",
    "executor: {count: 2.5}": "executor.count must be an integer, got '2.5'",
    "executor: {count: true}": "executor.count must be an integer, got 'true'",
    "executor: {count: -2}": "executor.count must be at least 0, got '-2'",
    "scheduler: {pin_timeout_s: .nan}": "pin_timeout_s must be a finite number, got '.nan'",
    "scheduler: {pin_timeout_s: 1e999}": "must be a finite number, got '1e999'",
    "policy: {random_threshold: 1.5}": "must be between 0 and 1",
    "policy: {overload: maybe}": "must be one of refuse, keep-last",
    "scheduler: {policy: fastest}": "(scheduler.policy): policy.name must be one of",
    "host: 0.0.0.0": "must be an IPv4 address that others can connect to",
    "host: '::1'": "must be an IPv4 address that others can connect to",
    "host: no.such.host.invalid": "must be an IPv4 address, or a name that resolves to one",
    "host: [127.0.0.1]": "host must be a string, got ['127.0.0.1']",
    "gossip: {peers: [127.0.0.1, nowhere.invalid]}": "got ['127.0.0.1', 'nowhere.invalid']",
    "group: 'a:b'": "must be made of letters, digits, dots, dashes and underscores",
    "ray_address: 'ray://127.0.0.1:10001'": "must be HOST:PORT of the cluster's head node, or auto",
    "kvs: {path: /no/such/folder/file}": "must be a file in an existing folder",
    "executor: {gpu_count: 4}": "must be at most executor.count (3), got 4",
    "executor: {kinds: {big: {num_cpu: 2}}}": "did you mean executor.kinds.big.num_cpus?",
    "executor: {kinds: {big: {memory: much}}}": "a size such as 500MB or 16GiB",
    "executor: {kinds: {big: {count: 3, max_count: 2}}}": "at least count (3), got 2",
    "executor: 3": "executor must be a section with settings, got '3'",
    "polcy: {name: random}": "unknown setting polcy; did you mean policy?",
    "policy: {nmae: random}": "unknown setting policy.nmae; did you mean policy.name?",
    "{host: 127.0.0.1, ip: 127.0.0.2}": "ip = '127.0.0.2' sets host a second time",
    "{ip: 127.0.0.1, host: 127.0.0.2}": "host = '127.0.0.2' sets host a second time",
    "{executor: {count: 1}, executor.count: 2}": "executor.count = '2' sets executor.count a second time",
    "executor: {count: 1, count: 2}": "duplicate key count in lines 1 and 1",
    "web:\n  token: !ENV WEB_TOKEN": "line 2: the tag !ENV is not supported",
    "executor: !include more.yaml": "line 1: the tag !include is not supported",
    "gossip: {peers: !!set {a}}": "the tag !!set is not supported",
    "web: {token: {{ token }}}": "line 1: a key must be a string",
    "group: a\n---\ngroup: b": "line 2: but found another document (expected a single document",
    'group: "\\UFFFFFFFF"': "is no character",
    "executor: {kinds: {a: {runtime_env: {env_vars: {PREFIX: }}}}}": (
        'executor.kinds.a.runtime_env.env_vars.PREFIX must be a string (write "" for an empty one), got None'
    ),
    "executor: {kinds: {a: {runtime_env: {env_vars: {A: [1]}}}}}": "env_vars.A must be a string, got ['1']",
    "executor: {kinds: {a: {runtime_env: {pip: {pip_check: maybe}}}}}": "pip.pip_check must be one of true",
    "executor: {kinds: {a: {labels: {disk: }}}}": "labels.disk must be a string",
    "executor: {kinds: {a: 3}}": "executor.kinds.a must be a mapping, got '3'",
    "executor: {kinds: {Big: }}": "each key in executor.kinds must be made of lowercase letters",
    "policy: {path: [~]}": "policy.path must be a string, got [None]",
    "executor: {linger_ms: 5}": "unknown setting executor.linger_ms",
    "- 1": "must contain a mapping of settings, got a list",
    "a: [": "cannot be read as a YAML file: line 1: ",
    "kvs:\n\tpath: a": "cannot be read as a YAML file: line 2: found character '\\t'",
}


@pytest.mark.parametrize("text", NOT_ALLOWED)
def test_a_wrong_file_is_refused_with_a_reason(tmp_path: Path, text: str) -> None:
    file = write(tmp_path, text)
    with pytest.raises(ConfigError) as caught:
        load(file, {}, {})
    assert str(caught.value).startswith(str(file))
    assert NOT_ALLOWED[text] in str(caught.value)


def aliases(first: str, others: str) -> str:
    """Return a few hundred bytes that stand for a billion values."""
    levels = [f"a{n + 1}: &a{n + 1} " + others % ",".join([f"*a{n}"] * 10) for n in range(9)]
    return "\n".join([f"a0: &a0 {first}", *levels])


BEYOND_LIMITS = {
    "aliases": (aliases("[x]", "[%s]"), "with its aliases expanded, it is larger than 1,000,000 bytes"),
    "merges": (aliases("{x: 1}", "{<<: [%s]}"), "with its aliases expanded"),
    "long aliases": (f"a: &a {'x' * 20_000}\nb: [{'*a,' * 100}]", "with its aliases expanded"),
    "itself": ("policy: &a {options: *a}", "an alias that contains itself"),
    "merge of itself": ("policy: &a {<<: *a}", "an alias that contains itself"),
    "deep": ("a: " + "[" * 60 + "]" * 60, "more than 50 levels"),
    "very deep": ("a: " + "[" * 100_000, "more than 50 levels"),
    "large": ("#" * 1_000_001, "larger than 1,000,000 bytes"),
}


@pytest.mark.parametrize("case", BEYOND_LIMITS)
def test_a_file_beyond_the_limits_is_refused(tmp_path: Path, case: str) -> None:
    text, words = BEYOND_LIMITS[case]
    with pytest.raises(ConfigError, match=words):
        load(write(tmp_path, text), {}, {})


def test_aliases_merges_and_standard_tags_are_read(tmp_path: Path) -> None:
    text = """\
executor:
  kinds:
    a: &a {num_cpus: !!int 2, runtime_env: {env_vars: {PREFIX: "", V: 1.10, ON: no}}}
    b: {<<: *a, num_cpus: 3}
policy: {options: {text: !!str 1, number: 1e3}}
"""
    config = load(write(tmp_path, text), {}, {})
    variables = {"env_vars": {"PREFIX": "", "V": "1.10", "ON": "no"}}
    assert config.executor.kinds == {
        "a": KindConfig(num_cpus=2, runtime_env=variables),
        "b": KindConfig(num_cpus=3, runtime_env=variables),
    }
    assert config.policy.options == {"text": "1", "number": 1000}
    assert b"yaml" not in pickle.dumps(config), "actors load only plain values"


def test_json_in_variables_and_flags_is_read_exactly() -> None:
    kinds = '{"a": {"num_cpus": 0.5, "runtime_env": {"env_vars": {"V": 1.10}}}}'
    wanted = KindConfig(num_cpus=0.5, runtime_env={"env_vars": {"V": "1.10"}})
    assert load(None, {"RAY_SCHED_EXECUTOR_KINDS": kinds}, {}).kinds["a"] == wanted
    for text, words in ('{"a": {}, "a": {}}', "duplicate key 'a'"), ('{"a":' * 100_000, "nested too deeply"):
        with pytest.raises(ConfigError, match=words):
            load(None, {"RAY_SCHED_EXECUTOR_KINDS": text}, {})
        with pytest.raises(ConfigError, match=words):
            load(None, {}, {"policy.options.x": ("--policy-option", text)})


def test_a_program_may_give_paths_tuples_and_numbers_of_numpy(tmp_path: Path) -> None:
    kinds = {"a": {"memory": np.int64(5), "num_cpus": np.float32(0.5), "runtime_env": {"pip": ("six",)}}}
    config = load({"kvs.path": tmp_path / "a", "executor": {"count": np.int64(2), "kinds": kinds}}, {}, {})
    assert (config.kvs.path, config.executor.count) == (str(tmp_path / "a"), 2)
    assert config.kinds["a"] == KindConfig(memory=5, num_cpus=0.5, runtime_env={"pip": ["six"]})
    assert b"numpy" not in pickle.dumps(config)


def test_clients_and_default_settings_need_neither_pydantic_nor_yaml() -> None:
    script = """
import sys, ray_sched.cli.main, ray_sched.client.connecting
ray_sched.cluster.launch.config_loading.load(None, {}, {})
assert not {"pydantic", "yaml"} & sys.modules.keys()
"""
    subprocess.run([sys.executable, "-c", script], check=True)


def test_a_wrong_variable_or_flag_is_refused_by_its_name() -> None:
    with pytest.raises(ConfigError, match=r"^RAY_SCHED_EXECUTOR_COUNT: executor\.count must be .*, got 'x'"):
        load(None, {"RAY_SCHED_EXECUTOR_COUNT": "x"}, {})
    with pytest.raises(ConfigError, match=r"unknown setting .*; did you mean RAY_SCHED_EXECUTOR_COUNT"):
        load(None, {"RAY_SCHED_EXECUTORS_COUNT": "3"}, {})
    with pytest.raises(ConfigError, match=r"^--executors: executor\.count must be less than 1000, got 1000"):
        load(None, {}, {"executor.count": ("--executors", 1000)})
    assert load(None, {}, {"executor.count": ("--executors", 64)}).executors_on_host == 64


def test_without_a_number_the_host_has_an_executor_for_each_core(monkeypatch: pytest.MonkeyPatch) -> None:
    for cores, executors in ((1, 3), (64, 64)):
        monkeypatch.setattr(config, "usable_cores", lambda cores=cores: cores)
        assert Config().executors_on_host == executors
    assert Config(ray_address="10.0.0.1:6379").executors_on_host == 0, "Ray places them"


def test_the_limits_of_the_number_of_executors_fit_together() -> None:
    limits = {"executor.max_count": ("--max", 4), "executor.min_count": ("--min", 5)}
    with pytest.raises(ConfigError, match=r"executor\.max_count must be 0, or at least .*, got 4"):
        load(None, {}, limits)


def test_values_are_converted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    environ = {
        "RAY_SCHED_HOST": "localhost",
        "RAY_SCHED_KVS_PATH": "kvs.db",
        "RAY_SCHED_GOSSIP_PEERS": "127.0.5.1, 127.0.5.2",
    }
    config = load(None, environ, {})
    assert config.host == config.kvs_host == "127.0.0.1"
    assert config.kvs.path == str(tmp_path / "kvs.db")
    assert config.gossip.peers == ("127.0.5.1", "127.0.5.2")


@settings(deadline=None)
@given(
    # Host names would be looked up.
    st.sampled_from([field for field in fields() if field.kind not in ("address", "listen address")]),
    st.one_of(st.text(), st.integers(), st.floats(), st.none(), st.booleans()),
)
@pytest.mark.slow
def test_any_value_is_accepted_or_refused_with_the_name_of_its_setting(field: Field, value: Any) -> None:
    try:
        load(None, {}, {field.name: ("--flag", value)})
    except ConfigError as error:
        assert field.name in str(error)


@pytest.mark.parametrize(
    ("text", "setting", "expected"),
    [
        ("group: 1.10", "group", "1.10"),
        ("web: {token: 0123}", "web.token", "0123"),
        ("web: {token: 2024-13-1}", "web.token", "2024-13-1"),
        ("group: no", "group", "no"),
        ("group: 0x1F", "group", "0x1F"),
        ("executor: {count: 010}", "executor.count", 10),
        ("executor: {count: 0x10}", "executor.count", 16),
        ("executor: {cache_bytes: 1e9}", "executor.cache_bytes", 10**9),
        ("executor: {idle_timeout_s: 1.0e+1}", "executor.idle_timeout_s", 10),
        ("log_level: info", "log_level", "INFO"),
        ("policy: {name: Round-Robin}", "policy.name", "round-robin"),
        ("# für später\ngroup: größe", "group", "größe"),
    ],
)
def test_values_are_read_as_people_mean_them(tmp_path: Path, text: str, setting: str, expected: Any) -> None:
    for encoding in ("utf-8", "utf-8-sig", "utf-16"):
        for ends in ("\n", "\r\n", "  \n", " \r\n\r\n"):
            file = tmp_path / "conf.yml"
            file.write_bytes(f"\n{text}\n".replace("\n", ends).encode(encoding))
            assert attrgetter(setting)(load(file, {}, {})) == expected


def test_a_key_that_is_there_twice_is_refused_with_both_lines(tmp_path: Path) -> None:
    file = write(tmp_path, "executor:\n  count: 2\nhost: 127.0.0.1\nexecutor:\n  gpu_count: 1\n")
    with pytest.raises(ConfigError, match="duplicate key executor in lines 1 and 4"):
        load(file, {}, {})


def test_a_file_that_is_not_text_is_refused(tmp_path: Path) -> None:
    file = tmp_path / "conf.yml"
    file.write_bytes("group: größe".encode("latin-1"))
    with pytest.raises(ConfigError, match="save it as UTF-8"):
        load(file, {}, {})


def test_a_variable_without_a_value_is_not_given() -> None:
    """As compose files set variables that do not exist outside."""
    environment = {"RAY_SCHED_HOST": "", "RAY_SCHED_EXECUTOR_COUNT": " ", "RAY_SCHED_WEB_TOKEN": ""}
    assert load(None, environment, {}).replace(web=Config().web) == Config()


@pytest.mark.parametrize("host", ["0.0.0.0", "0", "::"])
def test_no_group_listens_on_all_addresses(host: str) -> None:
    with pytest.raises(ConfigError, match="IPv4 address"):
        load(None, {"RAY_SCHED_HOST": host}, {})


def test_http_may_listen_on_all_addresses_and_links_name_the_host() -> None:
    config = load({"host": "192.0.2.7", "web": {"host": "0.0.0.0"}}, {}, {})
    assert (config.web_host, config.web_url_host) == ("0.0.0.0", "192.0.2.7")


def test_kinds_are_read_from_files_and_variables(tmp_path: Path) -> None:
    text = (
        '{"gpu": {"memory": "1.5 GiB", "runtime_env": {"pip": {"pip_check": false}, "env_vars": {"N": 1}}}}'
    )
    wanted = KindConfig(
        num_gpus=1, memory=3 << 29, runtime_env={"pip": {"pip_check": False}, "env_vars": {"N": "1"}}
    )
    assert config_loading.load(write(tmp_path, f"executor:\n  kinds: {text}"), {}, {}).kinds["gpu"] == wanted
    assert config_loading.load(None, {"RAY_SCHED_EXECUTOR_KINDS": text}, {}).kinds["gpu"] == wanted


@pytest.mark.parametrize(
    ("runtime_env", "words"),
    [
        ({"working_dir": "."}, r"working_dir must be the URL of a zip file.*, got '\.'"),
        ({"py_modules": ["s3://bucket/a.zip", "/src/b"]}, "py_modules must be .*, got '/src/b'"),
        (
            {"conda": {"dependencies": ["pip", {"pip": ["spacy"]}]}},
            "conda must be .* ray_sched among its pip",
        ),
        ({"conda": "environment.yml"}, "conda must be .* ray_sched among its pip"),
        ({"working_dir": "file:///shared/a.zip", "py_modules": ["s3://bucket/a.zip"]}, ""),
        ({"conda": {"dependencies": [{"pip": ["ray-sched"]}]}}, ""),
        ({"conda": {"dependencies": [{"pip": ["-r /shared/requirements.txt"]}]}}, ""),
        ({"conda": "an-existing-one"}, ""),
    ],
)
def test_a_kind_in_which_no_executor_can_start_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, runtime_env: dict[str, Any], words: str
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "environment.yml").write_text("dependencies:\n  - spacy\n")
    settings = {"executor": {"kinds": {"text": {"runtime_env": runtime_env}}}}
    if words:
        with pytest.raises(ConfigError, match=f"executor.kinds.text.runtime_env.{words}"):
            load(settings, {}, {})
    else:
        assert load(settings, {}, {}).kinds["text"].runtime_env == runtime_env


def test_origins_are_written_as_browsers_send_them() -> None:
    def origins(text: str) -> tuple[str, ...]:
        return config_loading.load(None, {"RAY_SCHED_WEB_ORIGINS": text}, {}).web.origins

    assert origins("HTTPS://Shop.example:443/, http://[::1]:3000,*") == (
        "https://shop.example",
        "http://[::1]:3000",
        "*",
    )
    for wrong in "shop.example", "https://shop.example/cart", "https://*.example", "null":
        with pytest.raises(ConfigError, match="origins without a path"):
            origins(wrong)


@pytest.mark.parametrize("service", ["RAY_SCHED", "RAY_SCHED_HTTP", "RAY_SCHED_WEB"])
def test_the_variables_of_a_kubernetes_service_are_no_settings(service: str) -> None:
    links = {
        "SERVICE_HOST": "192.0.2.1",
        "SERVICE_PORT": "80",
        "SERVICE_PORT_HTTP": "80",
        "PORT": "tcp://192.0.2.1:80",
        "PORT_80_TCP": "tcp://192.0.2.1:80",
        "PORT_80_TCP_PROTO": "tcp",
        "PORT_80_TCP_PORT": "80",
        "PORT_53_UDP_ADDR": "192.0.2.1",
    }
    variables = {f"{service}_{name}": value for name, value in links.items()}
    assert load(None, variables, {}) == Config()
    assert load(None, variables | {"RAY_SCHED_WEB_PORT": "81"}, {}).web.port == 81
    with pytest.raises(ConfigError, match="unknown setting RAY_SCHED_HTTP_PORT"):
        load(None, variables | {"RAY_SCHED_HTTP_PORT": "81"}, {})


def test_the_name_of_a_routing_tier_is_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("socket.gethostbyname", lambda name: "127.0.5.5")
    config = load({"scheduler": {"routing_address": "routing.test"}, "mgmt_ip": "mgmt.test"}, {}, {})
    assert (config.kvs_host, config.mgmt) == ("routing.test", "127.0.5.5")
