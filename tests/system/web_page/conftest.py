from __future__ import annotations

import os
import shutil
from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser, Page, expect, sync_playwright

from ray_sched.client.client import Client
from tests.system.conftest import CONFIG
from tests.system.web_page import fake_group
from tests.system.web_page.functions import DAG, DAG_FUNCTIONS, DAG_LINKS, FUNCTIONS
from tests.waiting import WAIT_S

BROWSERS = ("chromium-headless-shell", "chromium", "chromium-browser", "google-chrome")


@pytest.fixture(scope="package")
def fake_address() -> Iterator[str]:
    """Yield the address of a page that shows an invented load."""
    with fake_group.served() as address:
        yield address


@pytest.fixture(scope="package")
def address(client: Client) -> str:
    """Return the address of a group's page. The group has the functions and the DAG of `functions.py`."""
    for name, function in FUNCTIONS.items():
        client.function(function, name=name)
    client.register_dag(DAG, DAG_FUNCTIONS, DAG_LINKS, replace=True)
    return f"http://{CONFIG.host}:{CONFIG.web.port}/?token={CONFIG.web.token}"


@pytest.fixture(scope="package")
def browser() -> Iterator[Browser]:
    found = next(filter(None, map(shutil.which, BROWSERS)), None)
    if found is None:
        end = pytest.fail if os.environ.get("CI") == "true" else pytest.skip
        end("there is no browser: apt-get install chromium")
    expect.set_options(timeout=1000 * WAIT_S)
    with sync_playwright() as playwright:
        options = ["--disable-gpu", "--renderer-process-limit=1"]  # one test has many tabs
        browser = playwright.chromium.launch(executable_path=found, args=options)
        yield browser
        browser.close()


@pytest.fixture
def page(browser: Browser, address: str) -> Iterator[Page]:
    """Yield a tab that shows the overview.

    No script may fail in it, or do what the Content-Security-Policy forbids.
    """
    page = browser.new_page(viewport={"width": 1280, "height": 800})
    page.set_default_timeout(1000 * WAIT_S)
    errors: list[str] = []
    page.on("pageerror", lambda error: errors.append(str(error)))
    page.on("console", lambda message: errors.extend([message.text] * ("Policy" in message.text)))
    page.goto(address)
    yield page
    page.close()
    assert not errors
