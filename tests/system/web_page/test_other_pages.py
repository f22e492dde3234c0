"""Pages of users that call functions: a form, and scripts of other origins."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import Browser, Page, expect

from ray_sched.client.client import Client
from ray_sched.web.tokens import new_token
from tests.system.conftest import CONFIG, OTHER_ORIGIN

pytestmark = pytest.mark.slow

GROUP = f"http://{CONFIG.host}:{CONFIG.web.port}"
FORM = """<!doctype html><meta charset="utf-8">
<form method="post" action="/functions/described" enctype="{}">
<input type="file" name="image"><input name="title" value="süß &amp; klein"><input name="top_k">
<input type="hidden" name="csrfmiddlewaretoken" value="abc"><input type="hidden" name="exact" value="0">
<input type="checkbox" name="exact" value="1" checked><button name="send">Send</button></form>"""
FETCH = """async ([url, token]) => {
    const headers = { Authorization: `Bearer ${token}` };
    try {
        const response = await fetch(url, { method: "POST", headers, body: new FormData(document.forms[0]) });
        const job = response.headers.get("Location");
        if (job) return (await fetch(new URL(`${job}/events`, url), { headers })).text();
        return [response.status, await response.json()];
    } catch {
        return "blocked";
    }
}"""
POST = "async body => (await fetch('functions/described', {method: 'POST', body})).json()"
FILE: Any = {"name": "a.jpg", "mimeType": "image/jpeg", "buffer": b"\xff\xd8\xff"}


@pytest.fixture(scope="module", autouse=True)
def function(client: Client) -> None:
    def described(title: str, image: bytes = b"", top_k: int = 5, exact: bool = False) -> str:
        return f"{title} {image.hex() or 'nothing'} {top_k} {exact}"

    client.function(described, name="described")


@pytest.mark.parametrize(
    ("encoding", "image"),
    [("multipart/form-data", "ffd8ff"), ("multipart/form-data", "nothing"), ("", "nothing")],
)
def test_a_form_calls_a_function(browser: Browser, address: str, encoding: str, image: str) -> None:
    with browser.new_page() as page:
        page.goto(address)  # this sets the cookie
        page.route(
            f"{GROUP}/form", lambda route: route.fulfill(body=FORM.format(encoding), content_type="text/html")
        )
        page.goto(f"{GROUP}/form")
        if image != "nothing":
            page.set_input_files("[name=image]", FILE)
        with page.expect_response("**/described") as answer:
            page.get_by_role("button", name="Send").click()
        assert answer.value.json() == f"süß & klein {image} 5 True"
        expect(page.locator("body")).to_contain_text(f"{image} 5 True")


def test_a_script_calls_with_every_kind_of_body(page: Page) -> None:
    for body in (
        "JSON.stringify(fields)",
        "JSON.stringify([fields.title, '', fields.top_k])",
        "new Blob([JSON.stringify(fields)])",
        "new URLSearchParams(fields)",
        "Object.entries(fields).reduce((form, each) => (form.append(...each), form), new FormData())",
    ):
        call = f"fields => ({POST})({body})"
        assert page.evaluate(call, {"title": "café 日本", "top_k": 1}) == "café 日本 nothing 1 False", body
    assert page.evaluate(POST, "{café}") == "{café} nothing 5 False"


def test_a_link_on_another_site_opens_the_page(browser: Browser, address: str, tmp_path: Path) -> None:
    (tmp_path / "links.html").write_text(f'<a href="{address}">first</a> <a href="{GROUP}/">later</a>')
    with site(tmp_path, 0) as other, browser.new_page() as page:
        for link in "first", "later":
            page.goto(f"{other}/links.html")
            page.get_by_role("link", name=link).click()
            expect(page.get_by_text("calls per second").first).to_be_visible()
            page.reload()
            expect(page.get_by_text("calls per second").first).to_be_visible()


@contextmanager
def site(folder: Path, port: int) -> Iterator[str]:
    (folder / "index.html").write_text(FORM.format(""))
    host = str(urlsplit(OTHER_ORIGIN).hostname)
    with ThreadingHTTPServer((host, port), partial(SimpleHTTPRequestHandler, directory=folder)) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"http://{host}:{server.server_port}"
        finally:
            server.shutdown()


def test_only_an_allowed_origin_calls_and_only_with_a_call_token(
    browser: Browser, client: Client, tmp_path: Path
) -> None:
    token, url = new_token(client.kvs, "page", ["described"]), f"{GROUP}/functions/described"
    with (
        site(tmp_path, urlsplit(OTHER_ORIGIN).port or 0) as allowed,
        site(tmp_path, 0) as other,
        browser.new_page() as page,
    ):
        page.goto(allowed)
        page.set_input_files("[name=image]", FILE)
        assert page.evaluate(FETCH, [url, token]) == [200, "süß & klein ffd8ff 5 True"]
        assert '"state": "done"' in page.evaluate(FETCH, [f"{url}?wait=false", token])
        assert page.evaluate(FETCH, [url, CONFIG.web.token])[0] == 401
        assert page.evaluate(FETCH, [f"{GROUP}/dags/any", CONFIG.web.token]) == "blocked"
        page.goto(other)
        assert page.evaluate(FETCH, [url, token]) == "blocked"
