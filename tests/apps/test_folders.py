"""A release is the project's folder, however that is laid out."""

from __future__ import annotations

import gettext
import hashlib
import io
import json
import logging
import os
import shutil
import sqlite3
import zipfile
from contextlib import closing
from pathlib import Path

import django
import pytest

import ray_sched
from ray_sched.client.client import Client
from ray_sched.client.uploads.release_upload import ReleaseUpload
from ray_sched.core.catalog import releases
from ray_sched.errors import DeployError
from ray_sched.kvs.lattices import LWW
from ray_sched.kvs.store import Store
from ray_sched.releases import release_files
from ray_sched.releases.project import project_of
from ray_sched.scheduler import migrations
from ray_sched.wire.apps_pb2 import AppReleases, AppRequest, ReleaseFiles, ReleaseSettings
from tests.apps.shop import Project, RunningGroup
from tests.apps.trees import EXTENSION, Tree
from tests.commands import PATIENCE_S
from tests.waiting import eventually

pytestmark = [pytest.mark.nightly, pytest.mark.slow, pytest.mark.cluster]

FLASK = {
    "src/notes/__init__.py": """
from flask import Flask
from flask_sqlalchemy import SQLAlchemy

app = Flask(__name__)
app.config["SQLALCHEMY_DATABASE_URI"] = "sqlite:///app.db"
db = SQLAlchemy(app)

class Note(db.Model):
    text = db.Column(db.Text, primary_key=True)
""",
    "src/notes/tasks.py": """
import flask, ray_sched, words
from notes import Note, app, db

def not_deployed():
    import notes.late
    return notes.late.VERSION, notes.late.__file__

@ray_sched.function
def write():
    with app.app_context():
        db.session.add(Note(text=flask.render_template("note.txt", word=words.WORD)))
        db.session.commit()
    return ray_sched.connect().submit(not_deployed).result()
""",
    "src/notes/late.py": "VERSION = 1",
    "src/notes/templates/note.txt": "a {{ word }}",
    "vendor/words.py": "WORD = 'note'",
    ".gitignore": "instance/",
}

DJANGO = {
    "mysite/settings.py": """
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "apps"))
SECRET_KEY, INSTALLED_APPS = "key", ["shop", "billing"]
TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True}]
""",
    "apps/billing/__init__.py": "VAT = 19",
    "shop/__init__.py": "",
    "shop/utils/__init__.py": "",
    "shop/templates/mail.txt": "{% load i18n %}{% translate 'Monday' %}",
    "shop/static/film.mp4": "x" * 11_000_000,
    "shop/media/upload.py": "",
    ".gitignore": "media/\n*.so\n*.pem\nbackup/",
    "key.pem": "",
    "backup/dump.sql": "",
}
INSTALLED = """
import ray_sched
from django.template.loader import render_to_string
from django.utils import translation

@ray_sched.function
def mail():
    import billing, shop._lsprof, shop.utils
    with translation.override("eo"):
        return billing.VAT, render_to_string("mail.txt")
"""


def output_of(project: Project, *arguments: str) -> str:
    with project.start_command(*arguments) as process:
        output, errors = process.communicate(timeout=PATIENCE_S)
    assert process.returncode == 0, errors
    return errors + output


def test_a_job_of_flask_in_a_src_layout_writes_to_the_database_of_the_web_workers(
    tmp_path: Path, group: RunningGroup, client: Client
) -> None:
    project = Project(tmp_path, group.host)
    project.write(FLASK)
    project.run(
        "-c", "from notes import app, db; app.app_context().push(); db.create_all()", PYTHONPATH="src"
    )
    project.command("deploy", "notes.tasks", "--env", "PYTHONPATH=vendor")
    project.write({"src/notes/late.py": "VERSION = 2"})
    assert client.function("notes.tasks.write").enqueue().result() == (1, str(tmp_path / "src/notes/late.py"))
    with closing(sqlite3.connect(tmp_path / "src/instance/app.db")) as database:
        assert database.execute("SELECT text FROM note").fetchall() == [("a note",)]


def test_a_rollback_of_django_brings_all_code_back_and_names_the_data_that_it_does_not(
    tmp_path: Path, group: RunningGroup, client: Client
) -> None:
    project = Project(tmp_path / "site", group.host)
    project.write(DJANGO | {f"shop/media/{number}.pdf": "" for number in range(21_000)})
    # Django's own German catalog serves as the project's one for another language.
    german = Path(django.__file__).parent / "conf/locale/de/LC_MESSAGES/django.mo"
    (catalogs := project.folder / "shop/locale/eo/LC_MESSAGES").mkdir(parents=True)
    shutil.copy(german, catalogs)
    with german.open("rb") as file:
        monday = gettext.GNUTranslations(file).gettext("Monday")
    shutil.copy(EXTENSION, project.folder / "shop")
    os.mkfifo(project.folder / "pipe")
    (project.folder / "dangling").symlink_to("nothing")
    Project(tmp_path / "site-packages", group.host).write({"cms.py": INSTALLED})
    deploy = "deploy", "cms", "--django=mysite.settings", "--env=PYTHONPATH=../site-packages"

    assert "The release has 9 files, 11." in output_of(project, *deploy)
    project.write({"apps/billing/__init__.py": "VAT = 'broken'", f"shop/{EXTENSION.name}": "broken"})
    assert client.function("cms.mail")().result() == (19, monday)

    (project.folder / f"shop/{EXTENSION.name}").unlink()
    project.write({"shop/templates/mail.txt": "edited", "shop/templates/new.txt": ""})
    assert "Uploaded 20 B of new data" in output_of(project, *deploy)
    printed = output_of(project, "rollback", "cms")
    assert "restore these:\n  shop/templates/mail.txt (changed)\n  shop/templates/new.txt (new)\n" in printed
    assert client.function("cms.mail")().result() == (19, "edited")


def test_a_random_tree_runs_its_release_with_and_without_its_folder(
    tmp_path: Path, client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    tree = Tree(tmp_path / "machine", seed=0)

    def look(absent: list[str], compiled: bool = True) -> dict[str, object]:
        tree.compiled = tree.compiled * compiled
        return client.function("probe.look")(tree.modules, tree.compiled, absent).result()

    tree.write(version=1)
    first = client.deploy("probe", folder=tree.folder).number
    keys = keys_of(release_files.describe(project_of(ReleaseSettings(), tree.folder)))
    hashes = {
        os.path.relpath(file, tree.folder): hashlib.sha256(file.read_bytes()).hexdigest()
        for file in tree.travelling
        if file.is_relative_to(tree.folder)
    }
    tree.write(version=2)
    client.deploy("probe", folder=tree.folder)
    tree.write(version=3)
    added = tree.add_modules()
    tree.check(look(added, compiled=False), version=2, data=3)

    tree.write(version=3)
    client.rollback("probe")
    tree.check(look(added), version=1, data=3)

    # Another folder has the name now, as in an older image.
    shutil.move(tmp_path / "machine", tmp_path / "elsewhere")
    tree.write(version=0)
    with caplog.at_level(logging.WARNING):
        client.rollback("probe", to=first)
    assert "cannot check whether they have changed" in caplog.text
    found = look(added)
    copy = found["folder"][0].removesuffix(str(tree.folder))
    tree.check(found, version=1, data=1, root=copy)
    assert copy and found["files"] == hashes

    assert {*client.kvs.existing(keys)} == {*keys}
    client.remove("probe")
    eventually(lambda: not client.kvs.existing(keys), "the store has removed the pieces")
    eventually(lambda: not os.path.exists(copy), "the last executor has removed the copy")


def keys_of(files: ReleaseFiles) -> list[str]:
    prefix = releases.pieces_prefix(releases.table_key("embedded", ""))
    return [prefix + piece.hex() for file in files.files for piece in file.pieces]


def test_an_upload_takes_files_that_keep_changing_and_leaves_nothing_after_an_error(
    tmp_path: Path, client: Client
) -> None:
    for name in ("database", "journal"):
        (tmp_path / name).write_bytes(os.urandom(100))

    def ask(request: AppRequest) -> AppReleases:  # this comes between the hashing and the sending
        (tmp_path / "database").write_bytes(os.urandom(100))
        (tmp_path / "journal").unlink(missing_ok=True)
        return client._reply_patiently(request)

    upload = ReleaseUpload(client.kvs, ask, ask)
    with pytest.raises(DeployError), upload.of(project_of(ReleaseSettings(), tmp_path)) as id:
        files = ReleaseFiles.FromString(client.kvs.get_bytes(releases.LISTS + id))
        assert [file.path for file in files.files] == [b"database"]
        assert client.kvs.existing(keys_of(files)) == keys_of(files)
        raise DeployError("refused")
    eventually(lambda: not client.kvs.existing([*keys_of(files), releases.LISTS + id]), "the files are gone")


def test_a_migrated_archive_runs_its_own_code_in_the_folder_of_its_project(
    tmp_path: Path, client: Client, group: RunningGroup
) -> None:
    """So it finds the project's database, although the code in that folder has changed."""
    project, library = tmp_path / "project", tmp_path / "library"
    source = """
import ray_sched, tools
@ray_sched.function
def version(): return {}, tools.VERSION, open("orders").read(), __file__
"""
    project.mkdir()
    library.mkdir()
    Project(project, group.host).write({"early.py": source.format(2), "orders": "17"})
    Project(library, group.host).write({"tools.py": "VERSION = 2"})
    manifest = {"folder": str(project), "origins": {"early": str(project), "tools": str(library)}}
    with zipfile.ZipFile(buffer := io.BytesIO(), "w") as archive:
        archive.writestr("manifest.json", json.dumps({**manifest, "path": [], "python": "3.10"}))
        archive.writestr("early.py", source.format(1))
        archive.writestr("tools.py", "VERSION = 1")
    key = migrations.ARCHIVES + "0" * 32
    settings = ReleaseSettings(modules=["early"], kind="cpu", min_executors=1, timeout_s=PATIENCE_S)
    eventually(lambda: all(release.state != "draining" for release in client.apps()))
    table = AppReleases()
    table.releases.add(app="early", number=1, state=releases.RETIRED, settings=settings, files=key)
    group.down()  # a running Scheduler may write its own table at any time
    with closing(Store(str(group.folder / "store.db"))) as store:
        store.put(key, LWW(1, buffer.getvalue()))
        store.put(releases.table_key("embedded", ""), LWW(1, table.SerializeToString()), replaces=True)
        store.remove(migrations.MIGRATED + group.host)
    group.up()
    with ray_sched.connect(group.host, timeout_s=PATIENCE_S) as restarted:
        restarted.rollback("early", to=1)
        assert restarted.function("early.version")().result() == (1, 1, "17", str(project / "early.py"))
