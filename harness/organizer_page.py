"""What an organizer does on the page that `hydra-node host start` opens."""

import re
from dataclasses import dataclass
from pathlib import Path

from playwright.sync_api import Locator, Page, expect

SLOW_MS = 900_000
"""For what takes a busy machine minutes, such as a plan or a short job."""


@dataclass
class OrganizerPage:
    """The browser tab in which the organizer has opened the `page`."""

    page: Page

    def go(self, name: str) -> None:
        """Follow a link of the page's header."""
        self.page.locator("header").get_by_role("link", name=name, exact=True).click()

    def press(self, name: str) -> None:
        self.page.get_by_role("button", name=name).and_(self.page.locator("button")).click(timeout=SLOW_MS)

    def sees(self, selector: str, text: str | re.Pattern[str]) -> Locator:
        """Wait until the element that a `selector` finds has a text, and return that element."""
        found = self.page.locator(selector)
        expect(found).to_contain_text(text, timeout=SLOW_MS)
        return found

    def download(self, name: str) -> Path:
        with self.page.expect_download(timeout=SLOW_MS) as download:
            self.page.get_by_role("link", name=name).click(timeout=SLOW_MS)
        return download.value.path()

    def link_of(self, name: str) -> str:
        """Return a person's own link. The view *People* must be open."""
        self.press(f"Show link: {name}")
        self.sees("#poster[open] h2", name)
        link = self.page.locator("#poster .selectable").inner_text()
        self.page.keyboard.press("Escape")
        return link
