"""The timeline of all calls: in a real browser, and as a file."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from playwright.sync_api import Page, expect

import ray_sched
from ray_sched.cli.main import main
from ray_sched.client.client import Client
from ray_sched.errors import InvalidArgumentError
from ray_sched.observe import timeline
from ray_sched.observe.timeline import Attempt
from ray_sched.serialization.reference import CloudburstReference
from tests.system.conftest import CONFIG
from tests.system.web_page.navigation import open_tab

pytestmark = pytest.mark.slow

MARKUP = "<img src=x onerror=alert(1)><b>slow"


def show_only(page: Page, call_id: str, function: str) -> None:
    open_tab(page, "Timeline")
    page.get_by_label("Filter by programs").select_option(call_id[:15])
    page.get_by_label("Filter by functions").select_option(function)


@pytest.fixture
def program(client: Client) -> Iterator[Client]:
    """A client of its own, whose chain has no calls of other tests."""
    with ray_sched.connect(CONFIG.host) as own:
        assert own.submit(abs, 1).id[:15] != client.submit(abs, 1).id[:15]
        yield own


def test_the_timeline_follows_a_chain_zooms_and_opens_a_call(page: Page, program: Client) -> None:
    before = program.function(lambda: time.sleep(0.2), name="before")
    slow = program.function(lambda _: time.sleep(1), name=MARKUP)
    last = slow(before())
    show_only(page, last.id, MARKUP)
    last.result()
    expect(page.get_by_label("Longest calls").get_by_role("link")).to_have_text([MARKUP])
    expect(page.get_by_label("Chain").get_by_role("link", name="before")).to_be_visible()
    expect(page.get_by_label("Legend")).to_contain_text(MARKUP)

    canvas = page.locator("canvas")
    box = canvas.bounding_box()
    assert box is not None
    page.mouse.move(box["x"] + box["width"] - 8, box["y"] + 5)
    page.mouse.down()
    page.mouse.move(box["x"] + box["width"] - 2, box["y"] + 5)
    page.mouse.up()
    expect(page.get_by_role("button", name="Show all")).to_be_visible()
    expect(page.get_by_label("Chain").get_by_role("link")).to_have_text([MARKUP])

    executor = page.evaluate(f"fetch('api/calls/{last.id}').then(r => r.json())")["executor"]
    lane = page.locator(".executor").get_by_text(executor[executor.rindex(":") :], exact=True).bounding_box()
    assert lane is not None
    page.mouse.move(box["x"] + 20, lane["y"] + lane["height"] / 2)
    expect(page.get_by_role("tooltip")).to_contain_text(MARKUP)
    assert not page.locator("main img, main b").count()
    page.mouse.down()
    page.mouse.up()
    expect(page.get_by_role("heading", name=MARKUP, level=1)).to_be_visible()
    expect(page.get_by_text(last.id).first).to_be_visible()


def test_a_call_that_has_left_the_recent_history_shows_its_attempts(page: Page, client: Client) -> None:
    future = client.function(lambda: 1 / 0, name="forgotten")()
    future.exception()
    page.route("**/api/calls/*", lambda route: route.fulfill(status=404, json={"title": "Not Found"}))
    show_only(page, future.id, "forgotten")
    expect(page.get_by_label("Busy", exact=True)).to_contain_text("1 failed")
    page.get_by_label("Longest calls").get_by_role("link").click()
    expect(page.get_by_role("listitem").filter(has_text="failed forgotten ran on")).to_be_visible()


def test_the_latest_run_is_shown_with_its_slow_node_and_serial_time(page: Page) -> None:
    def attempt(node: int, start_s: float, run_s: float) -> Attempt:
        times = round(start_s * 1e6), round(run_s * 1e6)
        return Attempt(f"{node}-{start_s}", "f", f"10.0.0.{node}:0", *times, "done")

    attempts = [attempt(1, 0, 1), *(attempt(1, 100 + n, 1) for n in range(4))]
    attempts += [attempt(2, 100 + 3 * n, 3) for n in range(3)]
    recorded = {"epoch": "", "next": 1, "has_more": False, "kept": 8, "dropped": 5, "running": []}
    recorded |= {"executors": {"10.0.0.1:0": 0, "10.0.0.2:0": 0}, "programs": {}, "attempts": attempts}
    page.route("**/api/timeline*", lambda route: route.fulfill(json=recorded))
    open_tab(page, "Timeline")
    busy = page.get_by_label("Busy", exact=True)
    expect(busy).to_contain_text("72 % busy")
    expect(busy).to_contain_text("For 5 s, only one call ran at a time")
    expect(page.get_by_role("heading", name="3 times as long")).to_contain_text("10.0.0.2")
    expect(page.get_by_text("5 older attempts dropped")).to_be_visible()
    page.get_by_role("button", name="Show earlier runs").click()
    expect(busy).to_contain_text("no call ran")


def test_the_timeline_needs_the_token(page: Page, address: str) -> None:
    url = address.partition("?")[0] + "api/timeline"
    assert page.request.get(url).status == 200
    page.goto("about:blank")
    page.context.clear_cookies()
    assert page.request.get(url).status == 401


def test_a_file_has_what_only_executors_know(client: Client, tmp_path: Path) -> None:
    async def overlapping() -> None:
        await asyncio.sleep(0.01)

    size = client.function(len, name="size")
    client.put("timeline/large", bytes(30_000_000))
    futures = {
        "overlaps": client.submit(overlapping),
        "has_waited": client.submit(lambda: client.submit(time.sleep, 0.1).result()),
        "fetch_us": size(CloudburstReference("timeline/large")),
    }
    for future in futures.values():
        future.result()
    client.delete("timeline/large")
    client.timeline(file := tmp_path / "run.json")
    events: list[dict[str, Any]] = json.loads(file.read_text())["traceEvents"]
    args = {each["args"]["id"]: each["args"] for each in events if each["ph"] == "X"}
    for name, future in futures.items():
        assert args[future.id].keys() & futures.keys() == {name}
    with pytest.raises(InvalidArgumentError, match="last_s must be a number > 0"):
        client.timeline(file, last_s=0)


def test_the_command_writes_a_file_over_a_connection(client: Client, tmp_path: Path) -> None:
    (future := client.submit(abs, 1)).result()
    file = tmp_path / "run.json"
    result = CliRunner().invoke(main, ["timeline", str(file), "--host", CONFIG.host, "--last-s", "60"])
    assert result.output.startswith(f"{file} has "), result.output
    assert future.id in {each.id for each in timeline.read(str(file)).attempts}
