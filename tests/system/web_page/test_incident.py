"""An operator finds, retries and cancels jobs on the page. Each test has a local group of its own."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import APIResponse, Page, expect

import ray_sched
from benchmarks.jobs.failed_jobs import copy_failed_job
from ray_sched import local
from ray_sched.client.client import Client
from tests.system.web_page.navigation import open_tab, wait_for_tab
from tests.testing import tasks
from tests.waiting import WAIT_S, eventually

pytestmark = pytest.mark.slow

MARKUP = "<img src=x onerror=alert(1)>&?#"


@pytest.fixture
def group(tmp_path: Path) -> Iterator[local.LocalGroup]:
    with local.start(
        {"kvs.path": str(tmp_path / "jobs.db"), "web.port": 8266}, ray_local_mode=False
    ) as group:
        yield group


@pytest.fixture
def client(group: local.LocalGroup) -> Iterator[Client]:
    with ray_sched.connect(group.host) as client:
        yield client


@pytest.fixture
def address(group: local.LocalGroup) -> str:
    return group.url


def charge(note: str, runs: Path) -> None:
    with runs.open("a") as file:
        print(ray_sched.current_call().id, file=file)
    raise TimeoutError(note)


def search(page: Page, field: str, text: str) -> None:
    page.get_by_role("search").get_by_label(field).fill(text)
    expect(page.get_by_role("button", name="Cancel all")).to_be_disabled()
    page.keyboard.press("Enter")


def post(page: Page, path: str, body: str | None = None) -> APIResponse:
    return page.request.post(f"{page.url.partition('#')[0]}api/jobs/{path}", data=body)


def check_layout(page: Page, name: str) -> None:
    """Check that nothing scrolls sideways, on a phone or a desktop."""
    for width in 375, 1280:
        page.set_viewport_size({"width": width, "height": 1300})
        if folder := os.environ.get("SCREENSHOTS"):
            page.screenshot(path=Path(folder, f"{name}-{width}.png"))
        too_wide = page.locator("html, .table").evaluate_all(
            "all => all.filter(e => e.scrollWidth > e.clientWidth).map(e => [e.scrollWidth, e.innerText])"
        )
        assert not too_wide, (name, width)


@pytest.mark.parametrize(
    "count", [1100, pytest.param(100_000, marks=[pytest.mark.nightly, pytest.mark.timeout(900)])]
)
def test_one_job_is_found_and_all_with_one_error_are_retried_once(
    page: Page, client: Client, tmp_path: Path, count: int
) -> None:
    runs = tmp_path / "runs"
    client.function(charge, name="shop.charge").enqueue(MARKUP, runs).exception(WAIT_S)
    [first] = client.jobs(state="failed")
    timed_out = [first.id, *copy_failed_job(str(tmp_path / "jobs.db"), first.id, count)]
    runs.write_text("")
    failures, rows = page.get_by_role("region", name="Failed jobs"), page.locator(".jobs tbody tr")
    expect(failures.locator("td.number")).to_have_text([f"{count * 9 // 10:,}", f"{len(timed_out):,}"])
    client.put("prices", bytes(3_000_000))
    client.function(len)(ray_sched.CloudburstReference("prices")).result(WAIT_S)
    expect(page.get_by_role("heading", name="Node caches")).to_be_visible()
    check_layout(page, "overview")

    open_tab(page, "Jobs")
    page.get_by_role("link", name="Older").click()
    expect(rows.first).to_contain_text(f"id={count - 101},")
    search(page, "Text", "ID=471,")
    expect(rows).to_have_count(1)
    page.reload()
    expect(rows).to_contain_text(["customer471@example.org"])
    search(page, "Text", MARKUP)
    expect(rows).to_contain_text([f"('{MARKUP}'"])
    expect(page.locator("main img")).to_have_count(0)

    open_tab(page, "Overview")
    failures.get_by_role("row", name="TimeoutError").get_by_role("link").click()
    wait_for_tab(page, "Jobs")
    expect(rows).to_have_count(100)
    check_layout(page, "filtered")
    page.get_by_role("button", name="Retry all").click()
    with page.expect_response("**/retry?*", timeout=0) as retried:
        page.get_by_role("button", name=f"Retry {len(timed_out):,} jobs").click()
    expect(page.get_by_text(f"Requeued {len(timed_out):,} jobs.")).to_be_visible()
    for id in timed_out[::100]:
        client.future(id).exception(WAIT_S)
    eventually(lambda: sum(each.count for each in client.failures()) == count + 1, "they have failed again")
    assert page.request.post(retried.value.url).json() == {"count": 0}  # as a proxy may repeat it
    assert sorted(runs.read_text().split()) == timed_out


def test_cancel_all_takes_only_the_jobs_that_were_counted(page: Page, client: Client) -> None:
    mail, other = (client.function(abs, name=name).options(delay_s=3600) for name in ("mail", "other"))
    counted = [mail.enqueue(number).id for number in range(2)]
    other.enqueue(1)
    open_tab(page, "Jobs")
    for query in (
        "",
        "funtion=mail",
        "search=",
        "until=0",
        "count=3",
        "state=failed",
        "function=a&function=other",
    ):
        assert post(page, f"cancel?{query}").status == 422, query
    assert post(page, "cancel?state=waiting", "function=mail").status == 422
    page.get_by_role("button", name="Cancel all").click()
    expect(page.get_by_role("dialog")).to_contain_text("Cancel 3 jobs?")
    page.get_by_role("button", name="Back").click()

    search(page, "Function", "mail")
    page.get_by_role("button", name="Cancel all").click()
    expect(page.get_by_role("dialog")).to_contain_text("Function: mail")
    check_layout(page, "confirmation")
    mail.enqueue(3)
    page.get_by_role("button", name="Cancel 2 jobs").click()
    expect(page.get_by_text("Cancelled 2 jobs.")).to_be_visible()
    assert [job.id for job in client.jobs(state="cancelled")] == counted


def test_a_delay_a_schedule_and_a_backoff_end_now(page: Page, client: Client, tmp_path: Path) -> None:
    file = tmp_path / "invoice"
    read = client.function(Path.read_text, name="read").options(retries=1, retry_delay_s=3600)
    client.schedule("invoices", read, "0 0 29 2 *", [file])
    delayed = client.function(abs, name="reminder").options(delay_s=3600).enqueue(-1)
    open_tab(page, "Jobs")
    expect(page.get_by_role("button", name="Run now")).to_have_count(2)
    check_layout(page, "waiting")
    page.get_by_role("button", name="Run now reminder").click()
    assert delayed.result(WAIT_S) == 1

    page.get_by_role("button", name="Run now invoices").click()  # this opens the new job's page
    expect(page.get_by_text("attempt 2 starts at")).to_be_visible()
    page.get_by_role("button", name="Run now read").click()
    expect(page.get_by_text("✕ failed")).to_be_visible()
    check_layout(page, "job")
    file.write_text("paid")
    page.get_by_role("button", name="Retry read").click()
    expect(page.get_by_text("✓ done")).to_be_visible()


def test_a_job_in_backoff_is_found_and_shows_its_traceback(
    page: Page, client: Client, tmp_path: Path
) -> None:
    failing = client.function(charge).options(retries=1, retry_delay_s=3600, key="order-1")
    job = failing.enqueue("no reply", tmp_path / "runs")
    client.function(abs).enqueue(1)
    open_tab(page, "Jobs")
    expect(page.get_by_text("jobs that are being retried have recorded arguments")).to_be_visible()
    search(page, "Text", "order-1")
    expect(page.locator(".jobs tbody tr")).to_contain_text([job.id])
    page.get_by_text("TimeoutError: no reply", exact=True).click()
    expect(page.get_by_text("raise TimeoutError(note)")).to_be_visible()
    check_layout(page, "backoff")
    page.locator(".jobs a").click()
    expect(page.get_by_role("alert")).to_contain_text("raise TimeoutError(note)")
    expect(page.get_by_text("raise TimeoutError(note)")).to_have_count(1)


def test_cancel_all_asks_again_if_an_older_job_has_begun_to_match(
    page: Page, client: Client, tmp_path: Path
) -> None:
    failing = client.function(charge).options(retries=1, retry_delay_s=3600)
    failing.enqueue("no reply", tmp_path / "4711")
    later = failing.options(delay_s=3600).enqueue("no reply", tmp_path / "4711")
    open_tab(page, "Jobs")
    search(page, "Text", "4711")
    page.get_by_role("button", name="Cancel all").click()
    expect(page.get_by_role("dialog")).to_contain_text("Cancel 1 job?")
    client.run_now(later.id)
    eventually(lambda: len(client.jobs(search="4711")) == 2, "both are in backoff")
    page.get_by_role("button", name="Cancel 1 job").click()
    expect(page.get_by_role("dialog")).to_contain_text("Cancel 2 jobs?")
    assert not client.jobs(state="cancelled")
    page.get_by_role("button", name="Cancel 2 jobs").click()
    expect(page.get_by_text("Cancelled 2 jobs.")).to_be_visible()

    spinning = tasks.spin.options(delay_s=3600).enqueue()
    until = time.time()
    client.run_now(spinning.id)
    eventually(lambda: client.jobs(state="running"), "it has started")
    assert post(page, f"cancel?state=running&until={until}").json() == {"count": 0}
    assert post(page, f"cancel?until={until}&count=1").json() == {"count": 1}
