"""`phone CHROMIUM LINK [TABLE]`: a visitor who opens a link, types in a table's rows or else computes, and waits."""

import csv
import sys
from pathlib import Path

from playwright.sync_api import Page, expect, sync_playwright

from harness.processes import emit

ACTION_MS = 120_000


def compute(page: Page) -> None:
    page.get_by_role("button", name="Start computing").tap()
    emit(event="contributing", payout=page.text_content("#paid-to"))
    page.set_default_timeout(0)  # the phone may sleep
    status = None
    while True:
        if status != (status := page.text_content("#compute-status")):
            emit(event="status", message=status)
        page.wait_for_timeout(5000)


def account_of(page: Page) -> str:
    """Return the address that is paid for the data of the person who uses a host's page."""
    return page.evaluate("import('/static/person.js').then((module) => module.currentAccount)")


def give_rows(page: Page, table: Path) -> None:
    """Join a host's page, submit the rows, and return when the page shows their result."""
    page.get_by_label("Your name").fill("Phone")
    page.locator("#join-consent").check()
    page.get_by_role("button", name="Join").tap()
    rows = csv.DictReader(table.read_text(encoding="utf-8").splitlines())
    for count, row in enumerate(rows, 1):
        page.get_by_role("radio", name=row.pop("label")).check()
        for column, value in row.items():
            page.get_by_label(column).fill(value)
        page.get_by_role("button", name="Add", exact=True).tap()
        expect(page.locator("#count")).to_contain_text(f"{count} added")
    page.locator("#consent").check()
    page.locator("#submit").tap()
    expect(page.locator("#data-status")).to_contain_text("Thank you")
    emit(event="contributing", payout=account_of(page))
    page.locator("#submitted", has_text="accepted.").wait_for(timeout=0)


if __name__ == "__main__":
    _, chromium, link, *tables = sys.argv
    expect.set_options(timeout=ACTION_MS)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=chromium, args=["--disable-gpu"])
        # The proxy's certificate is from its own authority.
        tab = browser.new_page(**playwright.devices["Pixel 7"], ignore_https_errors=True)
        tab.set_default_timeout(ACTION_MS)
        tab.on("pageerror", lambda error: print("Traceback of the page:", error.stack, file=sys.stderr, flush=True))
        tab.goto(link)
        if tables:
            give_rows(tab, Path(tables[0]))
        else:
            compute(tab)
