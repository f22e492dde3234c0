"""The page does not mislead an operator, and acts on the right job. Each test has its own local group."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Browser, Locator, Page, expect

import ray_sched
from ray_sched import local
from ray_sched.client.client import Client
from ray_sched.cluster import names
from ray_sched.observe import timeline
from tests.system.web_page.navigation import open_tab, wait_for_tab
from tests.system.web_page.relay import relayed
from tests.waiting import WAIT_S, eventually

pytestmark = pytest.mark.slow

LONG_NAME = "billing.monthly_invoices.send_reminder_to_customer"


class Restartable:
    def __init__(self, store: Path) -> None:
        self._settings = {"kvs.path": str(store), "web.port": 8266, "executor.count": 4}
        self.group = local.start(self._settings, ray_local_mode=False)

    def start_again(self) -> None:
        self.group = local.start({**self._settings, "host": self.group.host}, ray_local_mode=False)


@pytest.fixture
def running(tmp_path: Path) -> Iterator[Restartable]:
    running = Restartable(tmp_path / "jobs.db")
    yield running
    running.group.stop()


@pytest.fixture
def client(running: Restartable) -> Iterator[Client]:
    with ray_sched.connect(running.group.host) as client:
        yield client


@pytest.fixture
def address(running: Restartable) -> str:
    return running.group.url


def status(page: Page) -> Locator:
    return page.get_by_role("banner").get_by_role("status")


def go_to(page: Page, place: str) -> None:
    page.evaluate("place => { location.hash = place }", place)


def test_rows_stay_under_the_pointer_and_the_focus(page: Page, client: Client) -> None:
    mail = client.function(abs, name="mail").options(delay_s=3600)
    first, aimed_at = mail.enqueue(1), mail.enqueue(2)
    open_tab(page, "Jobs")
    rows = page.locator(".jobs tbody tr")
    rows.first.get_by_role("button", name="Cancel").hover()
    later = [mail.enqueue(number).id for number in range(3)]
    client.pause("mail")  # a table appears above the list
    expect(page.get_by_role("region", name="Paused")).to_be_attached()
    expect(page.get_by_text("The list has changed")).to_be_visible()
    page.mouse.down()
    page.mouse.up()
    expect(rows).to_contain_text([re.compile(f"cancelled.*{aimed_at.id}"), first.id])
    assert [job.id for job in client.jobs(state="cancelled")] == [aimed_at.id]

    page.mouse.move(0, 0)
    expect(rows).to_have_count(5)
    rows.first.get_by_role("button", name="Cancel").focus()
    mail.enqueue(4)
    expect(page.get_by_text("The list has changed")).to_be_visible()
    expect(rows.first).to_contain_text(later[-1])


def wait_for(gate: Path) -> str:
    while not gate.exists():
        time.sleep(0.05)
    return "finished"


def test_a_held_row_that_has_left_the_list_has_no_state_and_no_actions(
    page: Page, client: Client, tmp_path: Path
) -> None:
    job = client.function(wait_for).options(delay_s=3600).enqueue(tmp_path / "gate")
    go_to(page, "#/jobs?state=waiting")
    row = page.get_by_role("row", name=job.id)
    row.get_by_role("button", name="Cancel").hover()
    client.run_now(job.id)
    try:
        expect(row.locator(".state")).to_have_text("not listed")
        expect(row.get_by_role("button", disabled=True)).to_have_count(2)
        page.mouse.down()
        page.mouse.up()
    finally:
        (tmp_path / "gate").touch()
    assert job.result(WAIT_S) == "finished"


def test_cancel_spares_a_running_job_that_is_shown_as_waiting(
    page: Page, client: Client, tmp_path: Path
) -> None:
    job = client.function(wait_for).options(delay_s=3600).enqueue(tmp_path / "gate")
    outdated = page.evaluate("fetch('api/jobs').then(r => r.json())")
    page.route(re.compile(r"api/jobs\?"), lambda route: route.fulfill(json=outdated))
    open_tab(page, "Jobs")
    row = page.get_by_role("row", name=job.id)
    client.run_now(job.id)
    try:
        eventually(lambda: client.jobs(state="running"), "the job runs")
        row.get_by_role("button", name="Cancel").click()
        expect(row.get_by_role("alert")).to_contain_text("no longer waiting")
        assert (
            page.evaluate(f"fetch('calls/{job.id}?force=no', {{method: 'DELETE'}}).then(r => r.status)")
            == 422
        )
        page.unroute_all()
        expect(row.locator(".state")).to_contain_text("running")
        row.get_by_role("button", name="Cancel").click()
        expect(row.locator(".state")).to_contain_text("cancelled")
    finally:
        (tmp_path / "gate").touch()


def test_an_outage_is_reported_once(page: Page, running: Restartable) -> None:
    open_tab(page, "Jobs")
    running.group.stop()
    expect(status(page)).to_contain_text("no connection")
    for _ in range(2):  # the second request shows that the page has handled the first failure
        page.wait_for_event("requestfailed", lambda request: "api/jobs?" in request.url)
    expect(page.get_by_role("alert")).to_have_count(1)


def test_more_tabs_than_connections_work(browser: Browser, address: str, client: Client) -> None:
    with browser.new_context() as context:  # its tabs share six connections
        context.set_default_timeout(1000 * WAIT_S)
        tabs = [context.new_page() for _ in range(8)]
        # Here all tabs count as visible. A page without a list costs as much as a hidden one.
        for tab in tabs[1:]:
            tab.goto(f"{address}#/functions/mail")
        tabs[0].goto(f"{address}#/jobs")
        tabs[0].get_by_role("button", name="Pause all jobs").click()
        eventually(lambda: [*client.pauses()] == ["*"], "the pause has happened")
        open_tab(tabs[-1], "Functions")
        expect(tabs[-1].get_by_role("region", name="Paused")).to_be_visible()


def test_a_stall_shows_and_an_action_during_it_fails_for_good(
    page: Page, address: str, client: Client
) -> None:
    with relayed(address) as relay:
        page.goto(f"{relay.url}#/jobs")
        pause = page.get_by_role("button", name="Pause all jobs")
        expect(pause).to_be_visible()
        relay.is_open.clear()
        pause.click()
        expect(status(page)).to_contain_text("no connection")
        expect(page.get_by_text("The figures below are from")).to_be_visible()
        expect(page.get_by_text("it will not happen")).to_be_visible()
        relay.is_open.set()
        eventually(
            lambda: any(b"HTTP/1.1 412" in each for each in relay.answers), "the late pause is refused"
        )
        expect(status(page)).to_contain_text("connected")
        assert not client.pauses()
        pause.click()
        expect(page.get_by_role("button", name="Resume all jobs").first).to_be_visible()
        expect(page.get_by_text("it will not happen")).to_have_count(0)


def test_the_page_goes_on_after_a_restart_until_the_token_is_rotated(
    page: Page, running: Restartable, tmp_path: Path
) -> None:
    def call(name: str) -> str:
        with ray_sched.connect(running.group.host) as client:
            (future := client.function(abs, name=name)(1)).result(WAIT_S)
            return future.id

    open_tab(page, "Timeline")
    page.get_by_label("Filter by programs").select_option(call("before")[:15])
    page.locator("canvas").press("+")
    expect(page.get_by_role("button", name="Show all")).to_be_visible()
    running.group.stop()
    expect(status(page)).to_contain_text("no connection")
    running.start_again()
    call("after")
    expect(page.get_by_label("Legend")).to_contain_text("after")
    expect(page.get_by_role("button", name="Show all")).to_have_count(0)
    expect(status(page)).to_contain_text("connected")

    running.group.stop()
    (tmp_path / "jobs.db-token").unlink()
    running.start_again()
    expect(status(page)).to_contain_text("no access")
    page.reload()
    expect(page.get_by_role("heading")).to_have_text("This page needs the group's token")
    page.goto(running.group.url)
    wait_for_tab(page, "Overview")


def test_a_refused_action_leaves_its_button(page: Page, client: Client) -> None:
    client.schedule("nightly", client.function(abs, name="report"), "0 3 29 2 *", [1], timezone="Asia/Tokyo")
    client.pause("report")
    pending = client.run_now(schedule="nightly")
    open_tab(page, "Jobs")
    row = page.get_by_role("region", name="Schedules").get_by_role("row", name="nightly")
    expect(row.locator(".time")).to_have_text(re.compile(r"\d\d:\d\d:\d\d [A-Z]"))
    row.get_by_role("button").click()
    expect(row.get_by_role("alert")).to_be_visible()
    client.resume("report")
    pending.result(WAIT_S)
    row.get_by_role("button").click()
    expect(page.get_by_role("heading", name="report", level=1)).to_be_visible()


@pytest.mark.parametrize("count", [600, pytest.param(20_000, marks=pytest.mark.nightly)])
def test_a_slow_item_of_a_map_shows_its_input_and_its_time(page: Page, client: Client, count: int) -> None:
    began = time.monotonic()

    def item(number: int) -> None:
        # The page lists four calls, and one stall of this process lengthens a call on all four executors.
        if number == 300:
            time.sleep(1.5 + time.monotonic() - began)

    assert len([*client.map(item, range(count))]) == count
    open_tab(page, "Timeline")
    page.get_by_label("Longest calls").get_by_role("link", name="item(300)").click()
    expect(page.locator(".title")).to_contain_text("(300)")
    expect(page.get_by_label("Timeline").get_by_role("listitem").last).to_contain_text(re.compile(r"\d s$"))


def test_held_executors_are_busy_and_the_timeline_is_downloaded_and_used_by_keys(
    page: Page, client: Client
) -> None:
    wide = client.function(time.sleep, name="wide 🙂").options(num_cpus=4)
    ids = [future.id for future in (wide(0.5), wide(0.5)) if future.result(WAIT_S) is None]
    open_tab(page, "Timeline")
    expect(page.get_by_label("Busy", exact=True)).to_contain_text(
        re.compile(r"(9\d|100) % busy2 attempts on 4")
    )
    expect(page.get_by_label("Legend")).to_contain_text("held")
    with page.expect_download() as download:
        page.get_by_role("link", name="Download").click()
    attempts = timeline.read(str(download.value.path())).attempts
    assert [(each.function, each.width) for each in attempts] == [("wide 🙂", 4)] * 2

    page.locator("canvas").focus()
    for key in "ArrowDown", "ArrowDown", "Enter":
        page.keyboard.press(key)
        page.evaluate("new Promise(requestAnimationFrame)")
    expect(page.get_by_text(f"Call {ids[1]}", exact=True)).to_be_visible()


def test_a_job_has_only_real_events(page: Page, running: Restartable) -> None:
    with ray_sched.connect(running.group.host) as client:
        inverse = client.function(lambda x: 1 / x, name="inverse")
        jobs = inverse.enqueue(0), inverse.options(delay_s=3600).enqueue(1)
        assert jobs[1].cancel() and jobs[0].exception(WAIT_S)
    running.group.stop()
    stopped_at = time.time()
    running.start_again()
    for job, end in zip(jobs, ("failed", "cancelled"), strict=True):
        go_to(page, f"#/calls/{job.id}")
        expect(page.locator(".events li")).to_contain_text([f"{job.id} of inverse came", end])
        call: dict[str, Any] = page.evaluate(f"fetch('api/calls/{job.id}').then(r => r.json())")
        assert len(call["events"]) == 2 and call["waited_ms"] >= 0
        assert all(event["time"] < stopped_at for event in call["events"])


MAPPING = """
import pathlib, sys, time, ray_sched

def wait_for(gate):
    while gate and not pathlib.Path(gate).exists():
        time.sleep(0.05)

list(ray_sched.connect(sys.argv[1]).map(wait_for, [""] * 899 + [sys.argv[2]]))
"""


def test_a_map_is_finished_when_its_program_has_exited(
    page: Page, running: Restartable, tmp_path: Path
) -> None:
    gate, maps = tmp_path / "gate", page.get_by_role("region", name="Maps")
    with subprocess.Popen([sys.executable, "-c", MAPPING, running.group.host, gate]) as program:
        try:
            expect(maps).to_contain_text("of 900")
        finally:
            gate.touch()
    assert program.returncode == 0
    assert running.group.status()[names.INGRESS]["maps"] == []
    expect(maps).to_have_count(0)


def test_what_waits_is_counted(page: Page, client: Client) -> None:
    mail = client.function(abs, name="mail")
    for number in range(2):
        mail.options(delay_s=3600).enqueue(number)
    open_tab(page, "Calls")
    expect(page.get_by_role("note")).to_contain_text("2 waiting jobs")
    client.pause("mail")
    results = client.map(mail, range(150))
    expect(page.get_by_role("note")).to_contain_text("150 calls")
    open_tab(page, "Functions")
    expect(page.get_by_role("row", name="mail").last).to_contain_text(re.compile(r"paused, 15\d held"))
    client.resume("mail")
    assert len([*results]) == 150


def test_filters_focus_and_mistyped_addresses(page: Page, client: Client) -> None:
    mail = client.function(abs, name="mail")
    mail(1).result(WAIT_S)
    open_tab(page, "Calls")
    page.get_by_role("searchbox").fill("mai")
    page.get_by_role("button", name="done").click()
    page.get_by_role("link", name="mail").click()
    expect(page.get_by_role("heading", name="Events")).to_be_visible()
    page.go_back()
    expect(page.get_by_role("searchbox")).to_have_value("mai")
    expect(page.get_by_role("button", name="done")).to_have_attribute("aria-pressed", "true")

    go_to(page, "#/calls/100%")
    page.reload()
    expect(page.get_by_role("alert")).to_contain_text("'100%' is not in the recent history")

    for number in range(30):
        mail.options(delay_s=3600).enqueue(number)
    open_tab(page, "Jobs")
    page.get_by_role("button", name="Cancel mail").last.focus()
    for _ in range(45):
        page.keyboard.press("Shift+Tab")
        top = page.evaluate("document.activeElement.getBoundingClientRect().top")
        assert top >= page.get_by_role("banner").evaluate("bar => bar.offsetHeight")
    cancel_all = page.get_by_role("button", name="Cancel all")
    expect(cancel_all).to_be_enabled()
    cancel_all.press("Enter")
    page.get_by_role("button", name="Cancel 30 jobs").press("Enter")
    expect(page.get_by_text("Cancelled 30 jobs.")).to_be_visible()
    expect(cancel_all).to_be_disabled()
    expect(cancel_all).to_be_focused()


CUT_OFF = """() => [...document.querySelectorAll("html, body *")]
    .filter((each) => !each.matches(".hidden, .scroll, .uplot *, .timeline"))
    .filter((each) => each.clientWidth && each.scrollWidth > each.clientWidth + 1)
    .filter((each) => each.matches("html") || getComputedStyle(each).overflowX !== "visible")
    .map((each) => `${each.tagName}.${each.className}: ${each.innerText.slice(0, 60)}`)"""


def test_nothing_is_cut_off_on_a_phone(
    page: Page, running: Restartable, client: Client, tmp_path: Path
) -> None:
    """`SCREENSHOTS=FOLDER` stores a picture of each screen."""

    def remind(gate: Path | None, customer: str) -> None:
        while gate and not gate.exists():
            time.sleep(0.05)
        raise LookupError(f"the customer {customer} has no address in any of our three databases")

    def check(name: str) -> None:
        cut_off.extend(f"{name}: {each}" for each in page.evaluate(CUT_OFF))
        if folder := os.environ.get("SCREENSHOTS"):
            for width in 1280, 390:
                page.set_viewport_size({"width": width, "height": 800})
                page.wait_for_timeout(1500)  # a graph is laid out with the next figures
                page.screenshot(path=Path(folder, f"{name}-{width}.png"), full_page=True)

    cut_off: list[str] = []
    page.set_viewport_size({"width": 390, "height": 800})
    function = client.function(remind, name=LONG_NAME)
    client.register_dag("reminders", [LONG_NAME])
    client.schedule("monthly_reminders", function, "0 3 29 2 *", [None, "all"])
    (failed := function.enqueue(None, "somebody@example.org")).exception(WAIT_S)
    function.options(delay_s=3600).enqueue(None, "later")
    client.pause("reminders")
    screens = {
        "overview": ("", ".tile .run"),
        "timeline": ("timeline", "canvas"),
        "functions": ("functions", ".graph"),
        "function": (f"functions/{LONG_NAME}", ".state.running"),
        "dag": ("dags/reminders", ".graph"),
        "calls": ("calls", ".state.running"),
        "call": (f"calls/{failed.id}", ".problem pre"),
        "history": ("history", ".jobs"),
        "jobs": ("jobs", ".jobs summary"),
    }
    function.options(num_cpus=2)(tmp_path / "gate", "running")
    try:
        for name, (place, part) in screens.items():
            go_to(page, f"#/{place}")
            page.reload()
            expect(page.locator(part).first).to_be_visible()
            page.locator(".jobs details").evaluate_all("all => all.forEach(each => each.open = true)")
            check(name)
    finally:
        (tmp_path / "gate").touch()
    running.group.stop()
    expect(status(page)).to_contain_text("no connection")
    check("outage")
    assert not cut_off, "\n".join(cut_off)
