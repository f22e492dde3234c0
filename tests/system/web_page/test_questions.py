"""The page answers "what happened last night?", "how far is my map?" and "why does this wait?"."""

from __future__ import annotations

import json
import re
import subprocess
import sys
import time
import urllib.request
import uuid
from pathlib import Path

import pytest
from playwright.sync_api import Locator, Page, expect

import ray_sched
from ray_sched.client.client import Client
from tests.system.conftest import CONFIG
from tests.system.web_page.navigation import open_tab
from tests.waiting import WAIT_S, eventually

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:this group loses its jobs")]

SCRIPT = """
import os, sys, ray_sched

@ray_sched.function
def send_invoice(order, to):
    print("connecting for order", order)
    return {}[to]  # the line that fails

@ray_sched.function
def resize(picture):
    print("decoding", picture)
    os._exit(1)

client = ray_sched.connect(sys.argv[1])
for job in send_invoice.enqueue(17, to="nobody"), resize.enqueue("cat.png"):
    job.exception()
    print(job.id)
"""


def wait_for(gate: str, is_open: bool = False) -> None:
    ray_sched.current_call().progress(3, 4, "pages")
    while not is_open and not Path(gate).exists():
        time.sleep(0.01)


def open_call(page: Page, address: str, id: str) -> None:
    page.goto(f"{address.partition('?')[0]}#/calls/{id}")


@pytest.mark.nightly
def test_the_history_shows_what_has_failed_and_why(page: Page, address: str, tmp_path: Path) -> None:
    script = tmp_path / "night.py"
    script.write_text(SCRIPT)
    ran = subprocess.run([sys.executable, script, CONFIG.host], capture_output=True, text=True, check=True)
    raised, crashed = ran.stdout.split()[-2:]
    script.unlink()

    open_tab(page, "History")
    row = page.get_by_role("region", name="Functions").get_by_role("row", name="send_invoice")
    expect(row.get_by_role("cell")).to_contain_text(["send_invoice", "1", "1", "0"])
    row.get_by_role("link").click()
    jobs = page.get_by_role("region", name="Failed jobs")
    expect(jobs.get_by_role("row")).to_have_count(2)
    expect(jobs).to_contain_text("(17, to='nobody')")
    jobs.get_by_text("KeyError: 'nobody'", exact=True).click()
    expect(jobs).to_contain_text(f'File "{script}", line 7, in send_invoice\n    return {{}}[to]  # the line')
    expect(jobs.get_by_label("Output")).to_have_text("[send_invoice] connecting for order 17")

    open_call(page, address, raised)
    expect(page.get_by_role("alert")).to_contain_text("# the line that fails")
    shown = page.get_by_role("main").inner_text()
    assert len(re.findall(r"\bcame\b", shown)) == 1 and "~" not in shown

    open_call(page, address, crashed)  # the process that had its prints has ended
    expect(page.get_by_label("Output")).to_contain_text("decoding cat.png")
    expect(page.get_by_role("main")).to_contain_text("('cat.png')")


def test_a_map_shows_how_far_it_is(page: Page, client: Client, tmp_path: Path) -> None:
    gate = tmp_path / "open"
    results = client.map(wait_for, [str(gate)] * 30, [True] * 29 + [False])
    maps = page.get_by_role("region", name="Maps")
    try:
        expect(maps.get_by_role("row", name="wait_for")).to_contain_text("29 of 30")
    finally:
        gate.touch()
    assert len([*results]) == 30
    expect(maps).to_have_count(0)


def test_a_job_shows_its_progress_and_another_one_why_it_waits(
    page: Page, address: str, client: Client, tmp_path: Path
) -> None:
    gate, locked = tmp_path / "open", client.function(wait_for).options(lock="printer")
    first, second = locked.enqueue(str(gate)), locked.enqueue(str(gate))

    def state() -> dict:
        url = address.replace("/?", f"/calls/{first.id}?")
        request = urllib.request.Request(url.partition("?")[0], headers={"Authorization": "Bearer secret"})
        with urllib.request.urlopen(request, timeout=WAIT_S) as answer:
            return json.load(answer)

    try:
        eventually(lambda: state().get("progress") == {"done": 3, "total": 4, "text": "pages"}, "progress")
        open_tab(page, "Jobs")
        expect(page.get_by_role("row", name=first.id)).to_contain_text("3 of 4: pages")
        page.get_by_role("row", name=second.id).get_by_role("link").click()
        expect(page.get_by_role("region", name="Why it is waiting")).to_contain_text(
            re.compile(f"printer.*{first.id}")
        )
    finally:
        gate.touch()
    second.result(WAIT_S)


@pytest.mark.nightly
def test_the_counts_are_those_of_a_known_load(page: Page, client: Client, tmp_path: Path) -> None:
    def figure(title: str) -> Locator:
        return page.get_by_role("figure").filter(has_text=title).locator("strong")

    gate, held = tmp_path / "open", client.function(wait_for, name="held")
    name = f"load_{uuid.uuid4().hex[:8]}"  # the history may have the calls of earlier tests
    inverse = client.function(lambda x: 1 / x, name=name)
    assert len([*client.map(inverse, range(1, 501))]) == 500
    assert inverse.options(retries=2, retry_delay_s=0.01)(0).exception(WAIT_S)
    open_tab(page, "Functions")
    cells = page.get_by_role("row", name=name).get_by_role("cell")
    expect(cells.nth(1)).to_have_text("500")
    expect(cells.nth(3)).to_have_text("3")
    open_tab(page, "History")
    for place, count in enumerate(["501", "1", "2"], 1):
        expect(cells.nth(place)).to_have_text(count)

    page.get_by_role("link", name="Overview").click()
    expect(figure("Busy executors")).to_have_text("0")
    executors = CONFIG.executor.count  # an earlier test may have left one for a function with `setup`
    calls = [held(str(gate)) for _ in range(executors + 7)]
    try:
        expect(figure("Busy executors")).to_have_text(str(executors))
        expect(figure("Waiting for an executor")).to_have_text("7")
        expect(figure("Calls per second")).to_have_text("0")
    finally:
        gate.touch()
    for call in calls:
        call.result(WAIT_S)


def test_a_function_is_paused_on_its_page_and_resumed_in_the_overview(
    page: Page, address: str, client: Client
) -> None:
    held = client.function(lambda: "ran", name="held_back")
    page.goto(f"{address.partition('?')[0]}#/functions/held_back")
    page.get_by_role("button", name="Pause held_back").click()
    expect(page.get_by_role("button", name="Resume held_back")).to_be_visible()
    job = held.enqueue()
    open_tab(page, "Overview")
    row = page.get_by_role("region", name="Paused").get_by_role("row", name="held_back")
    expect(row.get_by_role("cell")).to_have_text(["held_back", "1", "Resume"])
    row.get_by_role("button").click()
    assert job.result(WAIT_S) == "ran"
