"""A visitor who opens an invitation in Chromium, taps "Start computing" once, and leaves the tab open."""

import sys

from playwright.sync_api import sync_playwright

from harness.processes import emit

if __name__ == "__main__":
    _, chromium, link = sys.argv
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=chromium, args=["--disable-gpu"])
        page = browser.new_page(**playwright.devices["Pixel 7"])
        page.set_default_timeout(0)
        page.on("pageerror", lambda error: emit(event="page_error", message=str(error)))
        page.goto(link)
        page.get_by_role("button", name="Start computing").click()
        emit(event="computing", payout=page.text_content("#paid-to"))
        status = None
        while True:
            if status != (status := page.text_content("#compute-status")):
                emit(event="status", message=status)
            page.wait_for_timeout(5000)
