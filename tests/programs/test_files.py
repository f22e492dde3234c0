"""Relative paths, and packages in other folders than the environment's."""

from __future__ import annotations

import sys
import sysconfig
import venv

import pytest

from tests.programs.conftest import CONNECT, PACKAGES, Program

pytestmark = pytest.mark.slow

READ = (
    CONNECT
    + """
import pathlib, helper
def read(): return open("data.csv").read(), helper.beside()
print(client.submit(read).result())
"""
)


def test_relative_paths_start_in_the_programs_folder(program: Program) -> None:
    program.write({
        "data.csv": "1,2",
        "helper.py": """
from pathlib import Path
def beside(): return Path(__file__).with_name("data.csv").read_text()
""",
        "main.py": READ,
    })  # fmt: skip
    assert program.run() == "('1,2', '1,2')\n"


def test_calls_of_all_sorts_find_the_folder_that_has_replaced_the_working_directory(program: Program) -> None:
    program.write({
        "main.py": CONNECT + """
import os, pathlib, shutil
def read(_): return pathlib.Path("data.txt").read_text()
async def read_later(_): return read(_)
threaded = client.function(read).options(threads=4)
sorts = [
    lambda: [each.result() for each in [client.submit(read, n) for n in range(200)]],
    lambda: [each.result() for each in [client.submit(read_later, n) for n in range(20)]],
    lambda: [each.result() for each in [threaded(n) for n in range(20)]],
    lambda: client.map(read, range(200)),
]
folder = pathlib.Path("current").absolute()
for number, calls in enumerate(sorts * 5):
    folder.mkdir()
    os.chdir(folder)
    (folder / "data.txt").write_text(str(number))
    assert set(calls()) == {str(number)}
    shutil.rmtree(folder) if number % 3 else folder.rename(folder.with_name(f"old{number}"))
os.chdir("/")
print("all")
""",
    })  # fmt: skip
    assert program.run() == "all\n"


def test_a_folder_that_the_executor_does_not_have_is_named(program: Program) -> None:
    program.write({
        "main.py": CONNECT + """
import os, tempfile
folder = tempfile.mkdtemp()
os.chdir(folder)
os.rmdir(folder)  # as on another machine
os.getcwd = lambda: folder
try:
    client.submit(open, "data.csv").result()
except FileNotFoundError as error:
    print(folder in str(error), str(error))
""",
    })  # fmt: skip
    found, _, text = program.run().partition(" ")
    assert found == "True" and "/up" in text  # where `ray-sched up` ran


MEAN = (
    CONNECT
    + """
import pandas as pd

def mean(frame): return pd.concat([frame, frame])["a"].mean()

print(client.submit(mean, pd.DataFrame({"a": [1, 2, 3]})).result())
print(client.submit(pd.DataFrame.sum, pd.DataFrame({"a": [1, 2]})).result().to_dict())
"""
)


@pytest.mark.nightly
def test_packages_on_pythonpath(program: Program) -> None:
    program.write({"main.py": MEAN})
    assert program.run(PYTHONPATH=str(PACKAGES)) == "2.0\n{'a': 3}\n"


@pytest.mark.nightly
def test_packages_of_the_user(program: Program) -> None:
    """As `pip install --user` puts them: outside of any environment."""
    environment, user = program.folder / "environment", program.folder / "user"
    venv.create(environment, system_site_packages=True)
    version = f"python{sys.version_info[0]}.{sys.version_info[1]}"
    own = environment / "lib" / version / "site-packages"
    (own / "ray_sched.pth").write_text("\n".join([sysconfig.get_path("purelib"), str(PACKAGES.parents[1])]))
    packages = user / "lib" / version / "site-packages"
    packages.parent.mkdir(parents=True)
    packages.symlink_to(PACKAGES)
    program.write({"main.py": MEAN})
    python = environment / "bin" / "python"
    assert program.run(python=python, PYTHONUSERBASE=str(user)) == "2.0\n{'a': 3}\n"


def test_a_package_that_executors_do_not_have_is_named(program: Program) -> None:
    program.write({
        "main.py": CONNECT + """
def work(): import no_such_package
try:
    client.submit(work).result()
except ModuleNotFoundError as error:
    print(error)
""",
    })  # fmt: skip
    assert "no_such_package" in program.run()


SHOP = """
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
app = Flask(__name__)
app.config["SQLALCHEMY_DATABASE_URI"] = "sqlite:///app.db"
db = SQLAlchemy(app)
class Order(db.Model):
    id = db.Column(db.Integer, primary_key=True)
with app.app_context():
    db.create_all()
"""
ORDERS = """
import importlib.resources, pkgutil

def order():
    import shop, shop.late
    with shop.app.app_context():
        shop.db.session.add(shop.Order())
        shop.db.session.commit()
    paths = shop.__file__, shop.__spec__.origin, shop.__path__, shop.late.__spec__.origin
    modules = [each.name for each in pkgutil.iter_modules(shop.__path__)]
    return paths, modules, shop.late.VERSION, (importlib.resources.files(shop) / "text").read_text()
"""


@pytest.mark.nightly
def test_all_paths_of_a_module_name_the_programs_folder_and_its_code_is_the_sent_one(
    program: Program,
) -> None:
    program.write({
        "shop/__init__.py": SHOP, "shop/late.py": "VERSION = 1", "shop/text": "sent", "orders.py": ORDERS,
        "main.py": CONNECT + """
import pathlib, sqlite3, orders
expected = orders.order()
functions = [client.function(orders.order), client.function(orders.order, setup=dict)]
functions = [each.fixed(False) for each in functions]
for name in "late.py", "new.py", "text":
    pathlib.Path("shop", name).write_text("VERSION = 2")
for function in functions:
    assert (found := function().result()) == expected, found
print(*sqlite3.connect("instance/app.db").execute('SELECT count(*) FROM "order"'))
""",
    })  # fmt: skip
    assert program.run() == "(3,)\n"
