from playwright.sync_api import Page, expect


def open_tab(page: Page, name: str) -> None:
    page.get_by_role("navigation").get_by_role("link", name=name).click()
    wait_for_tab(page, name)


def wait_for_tab(page: Page, name: str) -> None:
    """Right after a click, the page before is still there, with rows and links of the same names."""
    expect(page.get_by_role("heading", name=name, exact=True, level=1)).to_be_visible()
