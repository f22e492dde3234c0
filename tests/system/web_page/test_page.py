"""The web page in a real browser.

`SCREENSHOTS=docs/images` stores the pictures of the documentation.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, expect

from ray_sched.client.client import Client
from tests.system.web_page import fake_group
from tests.system.web_page.functions import DAG
from tests.system.web_page.navigation import open_tab, wait_for_tab

pytestmark = pytest.mark.slow


def open_function(page: Page, name: str) -> None:
    open_tab(page, "Functions")
    page.get_by_role("link", name=name, exact=True).click()


def call(page: Page, name: str, arguments: str) -> None:
    open_function(page, name)
    page.get_by_label("Arguments").fill(arguments)
    page.get_by_role("button", name="Call").click()


def test_a_call_shows_its_result_and_appears_with_a_timeline(page: Page) -> None:
    call(page, "square", '{"x": 1234}')
    expect(page.get_by_role("status").locator("pre")).to_have_text("1522756")
    page.get_by_role("row", name="done square").first.get_by_role("link").click()
    expect(page.get_by_role("heading", name="square")).to_be_visible()
    expect(page.get_by_label("Timeline").get_by_role("listitem")).to_contain_text(["waited", "square"])


def test_an_error_is_shown_as_text_with_its_remote_traceback(page: Page) -> None:
    article = "<img src=x>"
    call(page, "price", f'["{article}"]')
    expect(page.get_by_role("alert")).to_contain_text(f"KeyError: '{article}'")
    page.get_by_role("row", name=article).get_by_role("link").click()
    expect(page.get_by_role("alert")).to_contain_text("in price")
    expect(page.get_by_role("alert")).to_contain_text("Traceback")


@pytest.mark.filterwarnings("ignore:this group loses its jobs")
def test_jobs_and_schedules_are_listed_and_a_failed_job_runs_again(
    page: Page, client: Client, tmp_path: Path
) -> None:
    file = tmp_path / "invoice"
    read = client.function(lambda path: Path(path).read_text(), name="read_invoice")
    assert isinstance(read.enqueue(str(file)).exception(), FileNotFoundError)
    client.schedule("invoices", read, "30 2 1 1 *", [str(file)], timezone="Europe/Berlin")
    open_tab(page, "Jobs")
    expect(page.get_by_label("Schedules")).to_contain_text("30 2 1 1 * Europe/Berlin")
    client.unschedule("invoices")
    row = page.get_by_role("row", name="failed read_invoice")
    row.locator("summary").click()
    expect(row.locator("pre")).to_contain_text("Traceback")
    if folder := os.environ.get("SCREENSHOTS"):
        page.screenshot(path=Path(folder, "jobs.png"))
    file.write_text("paid")
    row.get_by_role("button", name="Retry").click()
    expect(page.get_by_role("row", name="done read_invoice")).to_be_visible()


def test_arguments_that_are_not_json_are_not_sent(page: Page) -> None:
    call(page, "square", "[12")
    expect(page.get_by_role("alert")).to_contain_text("not valid JSON")


def test_an_image_is_drawn(page: Page) -> None:
    call(page, "mandelbrot", "[320]")
    expect(page.get_by_role("img", name="The resulting image")).to_have_attribute("width", "320")


def test_a_running_call_can_be_cancelled(page: Page) -> None:
    call(page, "sleep", "[61]")
    page.get_by_role("row", name="running sleep").first.get_by_role("link").click()
    page.get_by_role("button", name="Cancel").click()
    expect(page.get_by_text("⊘ cancelled")).to_be_visible()


@pytest.mark.nightly
def test_calls_are_searched(page: Page) -> None:
    call(page, "price", '["marmalade"]')
    open_tab(page, "Calls")
    page.get_by_role("searchbox").fill("marmalade")
    expect(page.get_by_role("row")).to_have_count(2)  # with the header


@pytest.mark.nightly
def test_the_keyboard_is_enough(page: Page) -> None:
    page.get_by_role("link", name="Functions").focus()
    page.keyboard.press("Enter")
    wait_for_tab(page, "Functions")
    page.get_by_role("link", name="square", exact=True).focus()
    page.keyboard.press("Enter")
    expect(page.get_by_role("main")).to_be_focused()
    page.get_by_label("Arguments").focus()
    page.keyboard.press("Control+Enter")
    expect(page.get_by_role("status").locator("pre")).to_have_text("1")


@pytest.mark.nightly
def test_a_click_before_the_first_paint_counts(page: Page) -> None:
    page.add_init_script("""addEventListener("DOMContentLoaded", () => {
        history.replaceState(null, "", "#/jobs");
        dispatchEvent(new HashChangeEvent("hashchange"));
    })""")
    page.reload()
    expect(page.get_by_role("heading", level=1)).to_have_text("Jobs")


def test_a_group_without_functions_shows_how_to_make_one(browser: Browser) -> None:
    with fake_group.served(has_functions=False) as address:
        page = browser.new_page()
        page.goto(address)
        expect(page.get_by_text("client.function(square")).to_be_visible()
        page.close()


@pytest.mark.parametrize(
    ("name", "width", "scheme"),
    [
        ("overview", 1280, "light"),
        ("dag", 1280, "light"),
        ("call", 1280, "dark"),
        ("phone", 390, "dark"),
        ("history", 1280, "light"),
    ],
)
@pytest.mark.nightly
def test_pages_fit_the_screen(page: Page, fake_address: str, name: str, width: int, scheme: str) -> None:
    page.goto(fake_address)
    page.emulate_media(color_scheme=scheme)  # type: ignore[arg-type]
    page.set_viewport_size({"width": width, "height": 800})
    if name in ("dag", "call"):
        call(page, DAG, '{"words": ["the quick brown fox"]}')
        expect(page.get_by_role("status").locator("pre")).to_have_text('"quick, of 4"')
    if name == "call":
        page.get_by_role("row", name="done").first.get_by_role("link").click()
        expect(page.get_by_label("Timeline")).to_be_visible()
    if name == "history":
        open_tab(page, "History")
        expect(page.get_by_role("row", name="price")).to_be_visible()
    if folder := os.environ.get("SCREENSHOTS"):
        if name == "overview":
            expect(page.get_by_role("heading", name="last 4")).to_be_visible()
        page.wait_for_timeout(1500)
        page.screenshot(path=Path(folder) / f"{name}.png", full_page=True)
    assert page.evaluate("document.documentElement.scrollWidth") == width


@pytest.mark.nightly
def test_a_dag_is_deleted_after_a_question(page: Page) -> None:
    open_function(page, DAG)
    page.get_by_role("button", name="Delete…").click()
    page.get_by_role("button", name="Cancel").click()
    page.get_by_role("button", name="Delete…").click()
    page.get_by_role("button", name="Delete", exact=True).click()
    expect(page.get_by_role("heading", name="Functions", exact=True)).to_be_visible()
    expect(page.get_by_role("link", name=DAG, exact=True)).to_have_count(0)


@pytest.mark.nightly
def test_calls_are_filtered_by_their_state_and_show_their_arguments(page: Page) -> None:
    call(page, "price", '["unheard of"]')
    expect(page.get_by_role("alert")).to_contain_text("KeyError")
    open_tab(page, "Calls")
    page.get_by_role("button", name="failed").click()
    expect(page.get_by_text("('unheard of')")).to_be_visible()
    expect(page.locator(".state.done")).to_have_count(0)


def test_a_call_shows_its_next_attempt(page: Page, client: Client) -> None:
    future = client.function("price").options(retries=100)("never there")
    page.goto(f"{page.url.partition('#')[0]}#/calls/{future.id}")
    expect(page.get_by_text(re.compile(r"attempt \d+ starts at"))).to_be_visible()
    expect(page.get_by_role("alert")).to_contain_text("KeyError")
    assert future.cancel(force=True)


def test_the_releases_of_apps_are_listed_with_their_errors(browser: Browser, fake_address: str) -> None:
    with browser.new_page() as page:
        page.goto(fake_address)
        rows = page.get_by_label("Apps").get_by_role("row")
        expect(rows).to_contain_text(["Release", "failedshop 8", "servingshop 7"])
        rows.locator("summary").click()
        expect(rows.locator("pre")).to_contain_text("Traceback")
