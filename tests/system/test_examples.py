"""The programs in `examples`, and the examples of all pages, each page from top to bottom."""

from __future__ import annotations

import asyncio
import re
import runpy
import shlex
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import httpx
import pytest
from click.testing import CliRunner

import ray_sched
from ray_sched.cli.main import main
from ray_sched.client import connecting
from ray_sched.client.client import Client
from ray_sched.cluster.group import Group
from ray_sched.config.fields import fields
from ray_sched.ray_access import ray_connection
from tests.system.conftest import CONFIG

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
PAGES = [ROOT / "README.md", *sorted(ROOT.glob("docs/*.md"))]
"""`test_guides.py` runs the guides, whose examples are files and commands."""
EXAMPLE = re.compile(r"^ *```(python|bash)\n(.*?)^ *```", re.MULTILINE | re.DOTALL)
COMMAND = re.compile(r"^ *ray-sched (.*?)(?: +#.*)?$", re.MULTILINE)


@pytest.fixture
def names(
    cluster: str, group: Group, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[dict[str, Any]]:
    """The global names of a program that uses the group of these tests. Its client is closed."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RAY_SCHED_HOST", group.name)
    monkeypatch.setenv("RAY_SCHED_RAY_ADDRESS", cluster)
    # This process is connected to the Ray cluster already.
    monkeypatch.setattr(ray_connection, "connect", lambda address: None)
    monkeypatch.setattr(ray_connection, "disconnect", lambda: None)
    monkeypatch.setattr(ray_sched, "start", ray_sched.connect)  # the notebook's test starts a group
    monkeypatch.setitem(sys.modules, "__main__", script := ModuleType("__main__"))
    yield (names := vars(script))
    if isinstance(client := names.get("client"), ray_sched.Client):
        client.close()
    while connecting._clients:
        connecting._clients.popitem()[1].close()


def run_program(name: str, *arguments: str) -> dict[str, Any]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "argv", [name, *arguments])
        return runpy.run_path(str(ROOT / "examples" / name), run_name="__main__")


@pytest.mark.cluster
def test_a_web_server_answers_with_predictions(names: dict[str, Any]) -> None:
    names |= run_program("serving.py")

    async def moods(*texts: str) -> list[str]:
        transport = httpx.ASGITransport(app=names["app"])
        async with httpx.AsyncClient(transport=transport, base_url="http://serving") as browser:
            return [(await browser.get("/predict", params={"text": text})).json()["mood"] for text in texts]

    assert asyncio.run(moods("A great day", "bad news")) == ["happy", "sad"]


@pytest.mark.cluster
@pytest.mark.nightly
def test_programs_print_their_results(
    names: dict[str, Any], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for number in range(20):
        (tmp_path / f"{number}.txt").write_text(f"the cat and the dog {number}")
    run_program("map_files.py", *map(str, tmp_path.glob("*.txt")))
    run_program("cart.py")
    run_program("grid_search.py")
    assert re.search(r"40 the\n20 .*\n20 .*\nThe cart costs 50\nbest depth: \d\n", capsys.readouterr().out)


@pytest.mark.cluster
@pytest.mark.nightly
def test_tokens_are_streamed_and_links_checked(
    names: dict[str, Any], client: Client, capsys: pytest.CaptureFixture[str]
) -> None:
    url = f"http://{CONFIG.host}:{CONFIG.web.port}"
    run_program("tokens.py")
    run_program("check_links.py", url)
    assert capsys.readouterr().out == f"orange yellow green blue\n{url} 401\n"
    answer = httpx.post(f"{url}/functions/tokens?token={CONFIG.web.token}", json=["yellow"], timeout=60)
    client.remove("tokens")  # it has an executor of its own
    assert answer.text == 'data: "green"\n\ndata: "blue"\n\n'


@pytest.mark.cluster
def test_a_test_of_a_program_passes(client: Client) -> None:
    run_program("test_prices.py")["test_the_price_includes_the_tax"](client)


@pytest.mark.cluster
@pytest.mark.filterwarnings("ignore:this group loses its jobs")
@pytest.mark.parametrize(
    "page", [page for page in PAGES if EXAMPLE.search(page.read_text())], ids=lambda page: page.stem
)
def test_the_examples_of_a_page_run_in_their_order(names: dict[str, Any], group: Group, page: Path) -> None:
    for language, code in EXAMPLE.findall(page.read_text().replace("HEAD", group.name)):
        if language == "python":
            exec(code, names)
        else:
            for command in COMMAND.findall(code):
                run_command(*shlex.split(command))


def run_command(name: str, *arguments: str) -> None:
    if name in ("up", "down", "logs", "backup", "restore", "copy"):  # these need groups of their own
        arguments = (*arguments, "--help")
    if name == "sim":
        arguments = (*arguments, "--warm-up-s", "0", "--duration-s", "1")
    done = CliRunner().invoke(main, [name, *arguments])
    assert done.exit_code == 0, f"{name} {arguments}\n{done.output}"


def test_the_files_of_the_architecture_page_exist() -> None:
    named = re.findall(r"`([\w/]+\.py)`", (ROOT / "docs/architecture.md").read_text())
    assert named
    assert [name for name in named if not (ROOT / "ray_sched" / name).exists()] == []


def test_the_architecture_page_names_every_folder() -> None:
    rows = (ROOT / "docs/architecture.md").read_text().partition("## Folders")[2].partition("\n## ")[0]
    folders = {init.parent.name for init in ROOT.glob("ray_sched/*/__init__.py")}
    assert set(re.findall(r"`(\w+)`", rows)) == folders


def test_the_pages_name_only_settings_that_exist() -> None:
    known = {field.name for field in fields()}
    sections = {name.partition(".")[0] for name in known if "." in name}
    pattern = re.compile(rf"`((?:{'|'.join(sections)})\.(?!key)\w+)[`:]")
    pages = [*PAGES, *ROOT.glob("docs/guides/*.md")]
    named = {name for page in pages for name in pattern.findall(page.read_text())}
    assert len(named) >= 10
    assert named - known == set()
