"""The page and the HTTP API behind nginx, with the lines that docs/http.md shows."""

from __future__ import annotations

import http.client
import json
import re
import shutil
import socket
import subprocess
import urllib.request
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from urllib.parse import urlsplit

import httpx
import pytest
from playwright.sync_api import Browser, expect

from tests.system.conftest import CONFIG
from tests.system.web_page.navigation import open_tab
from tests.waiting import WAIT_S, eventually

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]


@pytest.fixture(scope="module")
def behind_nginx(address: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Return the address of the group's page on nginx."""
    program = shutil.which("nginx", path="/usr/sbin:/usr/bin")
    if program is None:
        pytest.skip("there is no nginx: apt-get install nginx-light")
    folder = tmp_path_factory.mktemp("nginx")
    (location,) = re.findall(r"```nginx\n(.*?)```", (ROOT / "docs/http.md").read_text(), re.DOTALL)
    location = location.replace("127.0.0.1:8266", f"{CONFIG.host}:{CONFIG.web.port}")
    with socket.socket() as probe:
        probe.bind((CONFIG.host, 0))
        port = probe.getsockname()[1]
    (folder / "nginx.conf").write_text(
        f"daemon off; pid {folder}/pid; error_log stderr; events {{}}\n"
        f"http {{ access_log off; server {{ listen {CONFIG.host}:{port}; {location} }} }}"
    )
    with subprocess.Popen([program, "-p", folder, "-c", "nginx.conf", "-e", "stderr"]) as nginx:

        def answers() -> bool:
            assert nginx.poll() is None
            with socket.socket() as probe:
                return probe.connect_ex((CONFIG.host, port)) == 0

        try:
            eventually(answers, "nginx accepts connections")
            yield f"http://{CONFIG.host}:{port}/sched"
        finally:
            nginx.terminate()


def test_a_function_is_called_through_nginx(behind_nginx: str) -> None:
    request = urllib.request.Request(
        f"{behind_nginx}/functions/square",
        b"[12]",
        {"Authorization": f"Bearer {CONFIG.web.token}", "Content-Type": "application/json"},
    )
    with urllib.request.urlopen(request) as response:
        assert json.load(response) == 144


def test_the_location_of_a_job_leads_through_nginx(behind_nginx: str) -> None:
    with httpx.Client(headers={"Authorization": f"Bearer {CONFIG.web.token}"}, timeout=WAIT_S) as caller:
        made = caller.post(f"{behind_nginx}/functions/square?wait=false", json=[12])
        assert caller.get(made.url.join(made.headers["location"])).json()["id"] == made.json()["id"]


def test_a_request_without_a_body_passes_nginx(behind_nginx: str) -> None:
    """Like `curl -X POST`, it has no Content-Length. The function is called, and misses its argument."""
    url = urlsplit(behind_nginx)
    with closing(http.client.HTTPConnection(url.netloc)) as connection:
        connection.putrequest("POST", f"{url.path}/functions/square")
        connection.putheader("Authorization", f"Bearer {CONFIG.web.token}")
        connection.endheaders()
        assert "missing a required argument" in json.load(connection.getresponse())["detail"]


@pytest.mark.nightly
def test_the_page_works_behind_nginx(browser: Browser, behind_nginx: str) -> None:
    page = browser.new_page()
    page.set_default_timeout(1000 * WAIT_S)
    page.goto(f"{behind_nginx}/?token={CONFIG.web.token}")
    open_tab(page, "Functions")
    page.get_by_role("link", name="square", exact=True).first.click()
    page.get_by_label("Arguments").fill("[1234]")
    page.get_by_role("button", name="Call").click()
    expect(page.get_by_role("status").locator("pre")).to_have_text("1522756")
    page.close()
