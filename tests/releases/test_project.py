"""Which files a release has."""

from __future__ import annotations

import json
import os
import random
import re
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from ray_sched.cli import key_files
from ray_sched.cli.apps import deploy
from ray_sched.config import Config
from ray_sched.errors import BadMessageError
from ray_sched.kvs.store_file import APPLICATION_ID
from ray_sched.releases import release_files
from ray_sched.releases.project import MAX_BYTES
from ray_sched.web.tokens import group_token
from tests.projects import git, names, needs_git, reasons, scanned, write


@needs_git
def test_git_ignores_new_access_keys(tmp_path: Path) -> None:
    git(tmp_path, "init")
    shutil.move(key_files.new("alice", tmp_path / "keys"), tmp_path)
    listed = git(tmp_path, "ls-files", "--others", "--exclude-standard")
    assert listed.split() == ["alice/.gitignore", "keys/.gitignore"]


@pytest.mark.parametrize("include", [[], ["*"]])
def test_our_secrets_never_enter_a_release(tmp_path: Path, include: list[str]) -> None:
    folder, outside = tmp_path / "project", key_files.new("bob", tmp_path / "outside")
    key_files.new("alice", folder / "keys")
    for file in [*folder.rglob(".gitignore")]:  # version 0.4 wrote none
        file.unlink()
    shutil.copy(folder / "keys/group.key_secret", folder / "keys/copy.txt")
    (folder / "linked.py").symlink_to(outside / "bob.key_secret")
    write(folder, [".ray/auth_token", "store-token", "other-token"], "0123456789abcdef" * 4)
    write(folder, ["token.txt"], f"rs.billing.{'x' * 43}")
    write(folder, ["group.yaml"], "web:\n  token: abc\n")
    write(folder, ["service.conf"], "RAY_SCHED_WEB_TOKEN=abc\n")
    write(folder, ["store", "run.sh", "other.yaml"], "web: {port: 1}  # RAY_SCHED_WEB_TOKEN=$token\n")
    project = scanned(folder, include=include)
    public = {name for name in names(project) if name.endswith(".key")}
    assert names(project) - public == {"store", "run.sh", "other.yaml", "other-token"}
    assert "keys/group.key_secret is excluded, because it contains a secret access key." in project.warnings()


PRIVATE_KEY = "-----BEGIN OPENSSH PRIVATE KEY-----\nb3BlbnNzaC1rZXktdjEA\n"


def test_secrets_and_databases_are_left_out_but_code_is_sent(tmp_path: Path) -> None:
    write(tmp_path, [".env", ".env.example", "shop/tasks.py", "shop/credentials.py", "old.dump"], "a = 1")
    write(tmp_path, [".gitignore"], "credentials.py")
    write(tmp_path, ["shop/secret.html", "shop/rsa.js"], "header = '-----BEGIN RSA PRIVATE KEY-----'")
    write(tmp_path, ["server.pem"], PRIVATE_KEY)
    write(tmp_path, ["account.json"], json.dumps({"private_key": PRIVATE_KEY}))
    write(tmp_path, ["shop/http.py"], f"TOKEN = 'rs.billing.{'x' * 43}'")
    with closing(sqlite3.connect(tmp_path / "orders")) as database:
        database.execute("CREATE TABLE orders (number)")
    project = scanned(tmp_path)
    assert names(project) == {
        *(".env.example", ".gitignore", "shop/secret.html", "shop/rsa.js"),
        *("shop/tasks.py", "shop/credentials.py", "shop/http.py"),
    }
    assert [re.split(r"\. |, and", line)[0] for line in project.warnings()] == [
        ".env is excluded, because it looks like a secret",
        "account.json is excluded, because it looks like a secret",
        "old.dump is excluded, because it looks like a database",
        "orders is excluded, because it looks like a database",
        "server.pem is excluded, because it looks like a secret",
        "shop/credentials.py looks like a secret",
        "shop/http.py looks like a secret",
    ]
    assert project.listing()[-7:] == project.warnings()
    assert "shop/credentials.py" not in names(scanned(tmp_path, exclude=["credentials.py"]))


@needs_git
def test_a_secret_is_sent_only_if_include_names_the_file(tmp_path: Path) -> None:
    folder = tmp_path / "project"
    write(folder, ["tls/server.pem", "../tls.pem", "../lib/id_rsa"], PRIVATE_KEY)
    write(folder, ["cities.db", "../variables"], "a = 1")
    (folder / ".env").symlink_to(tmp_path / "variables")
    git(folder, "init")
    git(folder, "add", ".")
    assert names(scanned(folder)) == names(scanned(folder, include=["tls", "../lib"])) == {"cities.db"}
    named = scanned(folder, include=["*/server.pem", ".env", "../tls.pem"])
    assert names(named) == {"cities.db", "tls/server.pem", "../variables", "../tls.pem"}


@pytest.mark.parametrize("form", ["{}\n", "open http://127.0.0.1:8266/?token={}", "Authorization: Bearer {}"])
def test_a_token_is_found_in_any_text(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, form: str) -> None:
    tokens = {
        "generated": group_token(Config().replace(**{"kvs.path": str(tmp_path / "kvs.db")})),
        "chosen": "a-token-of-my-own-choice",
        "ray": "0123456789abcdef" * 4,
    }
    write(tmp_path, [".ray/auth_token"], tokens["ray"] + "\n")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("RAY_AUTH_TOKEN_PATH", raising=False)
    monkeypatch.setenv("RAY_SCHED_WEB_TOKEN", tokens["chosen"])
    for name, token in tokens.items():
        write(tmp_path / "project", [name, f"{name}.py"], f"# {form.format(token)}")
    write(tmp_path / "project", ["checksum"], form.format("f" * 64))
    project = scanned(tmp_path / "project", include=[*tokens])
    assert names(project) == {"checksum", "generated.py", "chosen.py", "ray.py"}
    assert len(project.warnings()) == 6


@pytest.mark.parametrize("pattern", ["*", "static/*", "static/**", "**/.*", "*.json", "static/.en[uv]"])
def test_a_wildcard_does_not_name_a_secret(tmp_path: Path, pattern: str) -> None:
    write(tmp_path, [".env", "static/.env", "static/credentials.json", "static/a.db"], "a = 1")
    assert names(scanned(tmp_path, include=[pattern])) == set()
    assert names(scanned(tmp_path, include=["static/.env", pattern])) == {"static/.env"}


@pytest.mark.parametrize("ignored", ["", "db.sqlite3", "db.sqlite3*"])
def test_the_logs_of_a_database_are_sent_only_with_it(tmp_path: Path, ignored: str) -> None:
    files = {f"db.sqlite3{suffix}" for suffix in ("", "-wal", "-shm", "-journal")}
    write(tmp_path, [*files, "orders-wal", "removed.db-wal", "a.duckdb.wal", "travel-journal"], "rows")
    write(tmp_path, ["orders"], "SQLite format 3\0")
    write(tmp_path, [".gitignore"], ignored)
    others = {".gitignore", "travel-journal"}
    assert names(scanned(tmp_path)) == others
    assert names(scanned(tmp_path, include=["db.sqlite3"])) == others | files


def test_env_files_and_backups_of_secrets_are_left_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    secrets = ["prod.vars", "prod.vars~", ".prod.vars.swp", ".env~", "#.env#", "secrets.yml.bak", "a.key.~1~"]
    write(tmp_path, [*secrets, "other.vars", "notes.txt~"], "A=1")
    (tmp_path / "current").symlink_to("prod.vars")
    monkeypatch.chdir(tmp_path)

    def left_out(*options: str) -> set[str]:
        output = CliRunner().invoke(deploy, ["shop", "--dry-run", "--env-file", "current", *options]).output
        return {*re.findall(r"(\S+) is excluded, because it looks like a secret", output)}

    assert left_out() == {*secrets}
    assert left_out("--include", "prod.vars") == {*secrets[1:]}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("line_end", ["\n", " \r\n\r\n"])
def test_secrets_are_found_as_people_save_them(tmp_path: Path, encoding: str, line_end: str) -> None:
    for name, text in {"id_ed25519": PRIVATE_KEY, "auth_token": "0123456789abcdef" * 4 + "\n"}.items():
        (tmp_path / name).write_bytes(text.replace("\n", line_end).encode(encoding))
    assert names(scanned(tmp_path)) == set()


def test_all_that_is_left_out_has_a_reason(tmp_path: Path) -> None:
    sent = {".flake8", "shop/tasks.py", "shop/locale/de.mo", "shop/local.py", "shop/fast.so"}
    sent |= {"shop/generated/__init__.py", "shop/generated/messages.py"}
    write(tmp_path, sent, "raise SystemExit")
    write(tmp_path, ["key.pem", "backup/dump.sql", "shop/media/upload.py", "shop/generated/cache.bin"])
    write(
        tmp_path, ["env/pyvenv.cfg", "libs/six-1.dist-info/RECORD", "shop/__pycache__/a.pyc", "jobs.db-wal"]
    )
    write(tmp_path, [".gitignore"], "*.pem\n/backup\nmedia/\nlocal.py\n*.so\ngenerated\nlibs\n\n# a\n!\n")
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "dangling").symlink_to("nothing")
    (tmp_path / "up").symlink_to("..")
    with closing(sqlite3.connect(tmp_path / "jobs.db")) as store:
        store.execute(f"PRAGMA application_id={APPLICATION_ID}")
    write(tmp_path, ["jobs.db-wal"])
    project = scanned(tmp_path)
    assert names(project) == {".gitignore", *sent}
    assert reasons(project) == {
        "backup": ".gitignore has /backup",
        "dangling": "a broken symlink",
        "env": "installed packages",
        "jobs.db": "the store of a group",
        "jobs.db-wal": "the store of a group",
        "key.pem": ".gitignore has *.pem",
        "libs": "installed packages",
        "pipe": "not a regular file",
        "shop/__pycache__": "Python's cache",
        "shop/generated/cache.bin": ".gitignore has generated",
        "shop/media": ".gitignore has media/",
        "up": "a symlink to a parent of the project folder",
    }


def test_options_change_the_choice(tmp_path: Path) -> None:
    folder = tmp_path / "site"
    write(
        folder,
        ["a.py", "local.py", "models/a.onnx", "models/a.log", "media/a.png", "docs/a.md", "../lib/b.py"],
    )
    write(folder, [".gitignore"], "models\nmedia\nlocal.py")
    project = scanned(folder, include=["*.onnx", "../lib"], exclude=["./docs", "local.py", ".*"])
    assert names(project) == {"a.py", "models/a.onnx", "../lib/b.py"}
    assert reasons(project)["docs"] == "--exclude /docs"
    assert reasons(project)["media"] == ".gitignore has media"


@pytest.mark.parametrize(
    ("patterns", "error"),
    [
        ({"include": ["*.onx"]}, "--include \\*.onx matches no file"),
        ({"include": ["../missing"]}, "does not exist"),
        ({"exclude": ["!"]}, "write a pattern as in .gitignore"),
        ({"exclude": "docs"}, "lists of patterns"),
    ],
)
def test_a_wrong_pattern_is_refused(tmp_path: Path, patterns: dict[str, Any], error: str) -> None:
    with pytest.raises(BadMessageError, match=error):
        scanned(tmp_path, **patterns)


def test_links_and_imports_bring_files_from_other_folders(tmp_path: Path) -> None:
    folder = tmp_path / "site"
    write(tmp_path, ["common/a.py", "common/key.pem", "lib/deep.py", "lib/unused.py", "site/media/a.png"])
    write(tmp_path, ["lib/fast/__init__.py", "lib/fast/core.so"])
    write(tmp_path, ["lib/helper.py"], "import deep, fast, json, yaml")
    write(folder, ["shop/tasks.py"], "def work(): import helper")
    write(folder, [".gitignore"], "*.pem\n/media")
    (folder / "shop/common").symlink_to("../../common")
    (folder / "shop/media").symlink_to("../media")
    (folder / "shop/itself").symlink_to(".")
    project = scanned(folder, {"PYTHONPATH": "../lib"})
    assert names(project) == {
        ".gitignore",
        "shop/tasks.py",
        "../common/a.py",
        "../lib/helper.py",
        "../lib/deep.py",
    }
    assert len(project.links) == 3
    assert "compiled" in reasons(project)["../lib/fast"]


def test_a_dry_run_lists_the_files_and_refuses_too_many_bytes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    write(tmp_path, ["shop.py", "models/large.bin"], "#")
    os.truncate("models/large.bin", MAX_BYTES)
    assert CliRunner().invoke(deploy, ["shop", "--dry-run", "--exclude=models"]).output.splitlines() == [
        "       1 B  shop.py",
        "  excluded  models/ (--exclude models)",
        "The release would contain 1 file, 1 B.",
    ]
    refusal = CliRunner().invoke(deploy, ["shop", "--dry-run"]).exception
    assert "limit for a release is 2.0 GB" in str(refusal) and "2.0 GB  models/large.bin" in str(refusal)


@needs_git
def test_the_rules_of_the_repository_count(tmp_path: Path) -> None:
    write(tmp_path, ["site/a.log", "site/b.tmp", "site/data/tracked.log", "site/data/other", "build/a.txt"])
    git(tmp_path, "init")
    write(tmp_path, [".gitignore"], "*.log\ndata\nbuild")
    write(tmp_path, [".git/info/exclude"], "*.tmp")
    git(tmp_path, "add", "--force", "site/data/tracked.log")
    assert names(scanned(tmp_path / "site")) == {"data/tracked.log"}
    assert names(scanned(tmp_path / "build")) == {"a.txt"}


@needs_git
def test_random_patterns_leave_out_what_git_ignores(tmp_path: Path) -> None:
    rng, parts = random.Random(1), ["a", "b", "c.x", "*", "*.x", "**", "?", "[ab]"]

    def pattern() -> str:
        body = "/".join(rng.choices(parts, k=rng.randint(1, 3)))
        return rng.choice(["", "", "!"]) + rng.choice(["", "", "/"]) + body + rng.choice(["", "", "/"])

    git(tmp_path, "init")
    for number in range(150):
        folders = ["/".join([str(number), *rng.choices("ab", k=rng.randint(0, 3))]) for _ in range(6)]
        write(tmp_path, [f"{folder}/{name}" for folder in folders for name in ("c.x", "d")])
        for folder in (str(number), folders[0]):
            write(tmp_path, [f"{folder}/.gitignore"], "\n".join(pattern() for _ in range(4)))
    assert names(scanned(tmp_path)) == {*git(tmp_path, "ls-files", "--others", "--exclude-standard").split()}


def test_another_folder_with_the_same_path_is_not_the_project(tmp_path: Path) -> None:
    folder = tmp_path / "app"
    write(folder, ["shop.py", "mail.txt", "local.py", ".gitignore"], "local.py")
    files = release_files.describe(scanned(folder))
    write(folder, ["mail.txt"], "edited")
    assert release_files.has_folder(files)
    files.identity.host = "a container that mounts it"
    assert release_files.has_folder(files)
    files.identity.newest_changed_ns += 10**12  # as on a clone of the disk from before the deployment
    assert not release_files.has_folder(files)

    files = release_files.describe(scanned(folder))
    shutil.copytree(folder.rename(tmp_path / "moved"), folder)
    write(folder, ["local.py"], "its own")
    assert release_files.has_folder(files)  # an equal checkout
    write(folder, ["mail.txt"], "older")
    assert not release_files.has_folder(files)


def test_a_pattern_with_a_wrong_range_is_skipped_in_a_file_and_refused_as_an_option(tmp_path: Path) -> None:
    write(tmp_path, ["a.txt", "key.pem"])
    write(tmp_path, [".gitignore"], "[z-a]\n*.pem\n")
    assert names(scanned(tmp_path)) == {".gitignore", "a.txt"}
    with pytest.raises(BadMessageError, match="--exclude: write a pattern"):
        scanned(tmp_path, exclude=["[z-a]"])


@pytest.mark.parametrize("start", ["{}/project", "{}/link", "../project"])
def test_a_path_into_the_project_works_as_a_pattern(tmp_path: Path, start: str) -> None:
    folder, start = tmp_path / "project", start.format(tmp_path)
    write(folder, ["media/a", "shop/media/b", "data/c"])
    write(folder, [".gitignore"], "data/")
    (tmp_path / "link").symlink_to(folder)
    project = scanned(folder, include=[f"{start}/data"], exclude=[f"{start}/media/"])
    assert names(project) == {".gitignore", "shop/media/b", "data/c"}


def test_an_include_in_an_excluded_folder_names_the_exclude(tmp_path: Path) -> None:
    write(tmp_path, ["docs/keep.md"])
    with pytest.raises(BadMessageError, match="a folder that --exclude names"):
        scanned(tmp_path, include=["docs/keep.md"], exclude=["docs"])


def test_a_link_brings_the_modules_of_an_ignored_package(tmp_path: Path) -> None:
    modules = {"build/made/__init__.py", "build/made/inner/__init__.py", "build/made/a.py"}
    write(tmp_path, [*modules, "build/made/key.pem", "build/other.py"])
    write(tmp_path, [".gitignore"], "build/")
    (tmp_path / "made").symlink_to("build/made")
    assert names(scanned(tmp_path)) == {".gitignore", *modules}
    assert names(scanned(tmp_path, exclude=["build"])) == {".gitignore"}


@pytest.mark.parametrize("target", ["cache", "cache/a/weights"])
def test_a_link_to_ignored_data_gets_a_warning_until_the_data_is_included(
    tmp_path: Path, target: str
) -> None:
    write(tmp_path, [".gitignore", "cache/a/weights"], "cache/")
    (tmp_path / "model").symlink_to(target)
    [warning] = scanned(tmp_path).broken_links()
    assert f"model points to {target}, which is excluded (.gitignore has cache/)" in warning
    assert warning in scanned(tmp_path).listing()
    assert not scanned(tmp_path, include=[target]).broken_links()
