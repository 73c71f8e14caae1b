"""An organizer who types one command in an empty home, and does everything else in a browser."""

import contextlib
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from playwright.sync_api import Browser, Dialog

from harness.organizer_page import OrganizerPage
from hydra_node.devnet.chains import free_port
from tests.support.browser import AXE, SCREENSHOTS, accessibility_issues
from tests.support.commands import run_in

WORDS_OF_A_CHAIN = re.compile(r"\b(stak\w+|escrow\w*|gas|fees?|wallets?|passwords?|HYDRA|seats?|0x[0-9a-fA-F]{4})")


@dataclass
class Organizer(OrganizerPage):
    """The owner of the network in `home`, with a `page` that accepts every question and records the `alerts`.

    `printed` is the output of the latest `host start`.
    """

    home: Path
    alerts: list[str]
    printed: str = ""

    def start(self, *options: str) -> None:
        """Run `host start` without a password or a terminal, and open the link that it prints."""
        started = run_in(self.home, "host", "start", "--not-at-boot", *options, password=None, timeout=600)
        assert started.returncode == 0, started.stderr
        self.printed = started.stdout
        [link] = re.findall(r"http://127.0.0.1:\d+/#key=\S+", started.stdout)
        self.page.goto(link)
        self.page.get_by_role("link", name="People", exact=True).wait_for()

    def stop(self) -> None:
        assert run_in(self.home, "host", "stop", password=None, timeout=600).returncode == 0

    def check_view(self, name: str) -> None:
        """Take screenshots of the view, and check that it is accessible, fits a phone and needs no word of a chain."""
        self.page.evaluate(AXE.read_text(encoding="utf-8"))
        for width in (360, 1200):
            self.page.set_viewport_size({"width": width, "height": 800})
            self.page.screenshot(path=SCREENSHOTS / f"organizer-{name}-{width}.png", full_page=True)
            assert accessibility_issues(self.page) == []
        assert WORDS_OF_A_CHAIN.findall(self.page.locator("body").inner_text()) == []
        assert self.page.page_errors() == [] and self.alerts == []


@contextlib.contextmanager
def organizer_in(browser: Browser, home: Path, *options: str) -> Iterator[Organizer]:
    """Start a network in an empty `home`, on free ports of the loopback address, and stop it afterward.

    The `options` are further arguments of `host start`.
    """
    page = browser.new_context(permissions=["microphone"]).new_page()
    page.set_default_timeout(120_000)
    organizer = Organizer(page, home, [])
    page.on("pageerror", lambda error: print(error.stack))

    def answer(dialog: Dialog) -> None:
        if dialog.type == "alert":
            organizer.alerts.append(dialog.message)
        dialog.accept()

    page.on("dialog", answer)
    try:
        ports = (f"--port={free_port()}", f"--page-port={free_port()}")
        organizer.start("--address=127.0.0.1", *ports, *options)
        yield organizer
    except BaseException:
        page.screenshot(path=SCREENSHOTS / f"organizer-failure-{home.name}.png", full_page=True)
        raise
    finally:
        organizer.stop()
