"""How long the organizer's page takes to show a campaign of 36,000 clips from 300 people.

    python -m benchmarks.organizer_page [--scale 1] [--clips-at-once 5] [--keep FOLDER] [--json OUT]

Scripted phones send the clips of `long_campaign`'s case `many` to a real host, which takes most of an hour, and less
with more clips in each submission. With `--keep`, the network stays in a folder, and a later run measures it again at
once. A fresh profile of Chromium opens each view five times, while the campaign is still open. The cases are:

- `campaign`: until the campaign's page lists every person with their clips.
- `review`: until the most doubted clips can be played.
- `people`: until the People page lists everybody.

The metric `open_seconds` includes loading the page and its scripts. It needs Linux and Chromium.
"""

import argparse
import asyncio
import tempfile
import time
from dataclasses import replace
from functools import partial
from pathlib import Path

from playwright.sync_api import Browser, expect, sync_playwright

from benchmarks.long_campaign import CASES, STALL_SECONDS, Case, hosting, join, open_campaign, record_all
from benchmarks.long_campaign import wait_for_checks as wait_for_validator
from benchmarks.support import result
from benchmarks.support.recording_phone import CLIPS_AT_ONCE
from benchmarks.support.result import Mode, Row
from harness.browser_engine import Brand

REPETITIONS = 5


def time_view(browser: Browser, link: str, fragment: str, selector: str) -> float:
    """Return the seconds until a view shows what a `selector` finds, in a profile that has only the page's key."""
    origin, _, key = link.partition("#key=")
    with browser.new_context() as profile:
        page = profile.new_page()
        page.add_init_script(f"localStorage.setItem('key', '{key}')")
        began = time.monotonic()
        page.goto(origin + fragment)
        page.wait_for_function("selector => document.querySelector(selector)", arg=selector, timeout=120_000)
        return time.monotonic() - began


def measure(case: Case, clips_at_once: int, folder: Path, chromium: str) -> list[Row]:
    """Fill a campaign in `folder` unless that is done, and time the views of it."""
    views = {
        "campaign": ("#job/1", f"[aria-label='By person'] tr:nth-child({case.people})"),
        "review": ("#review/1?doubted=true", ".items audio"),
        "people": ("#people", f"[aria-label='People'] tr:nth-child({case.people})"),
    }
    with hosting(folder / "organizer") as (organizer, network):
        if not organizer.campaigns():
            campaign = open_campaign(organizer, case, folder)
            phones = asyncio.run(join(campaign, case, network.invite(people=case.people).page_link))
            asyncio.run(record_all([replace(each, clips_at_once=clips_at_once) for each in phones], case))
        organizer.session.run(partial(wait_for_validator, organizer, 1))
        organizer.campaign(1).review()
        link = network.status().organizer_link
        with sync_playwright() as tools, tools.chromium.launch(executable_path=chromium) as browser:
            page = browser.new_page()
            page.goto(link)
            page.goto(link.partition("#")[0] + "#job/1")
            expect(page.locator("#job-summary")).to_contain_text(f"{case.clips:,}", timeout=1000 * STALL_SECONDS)
            print(page.locator("#job-summary").inner_text())
            page.close()
            times = {
                name: [time_view(browser, link, *view) for _ in range(REPETITIONS)] for name, view in views.items()
            }
    return [result.row(name, "hydra", "open_seconds", "s", seconds) for name, seconds in times.items()]


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--scale", type=float, default=1.0, help="the share of the clips to send")
    parser.add_argument("--clips-at-once", type=int, default=CLIPS_AT_ONCE, help="the clips in each submission")
    parser.add_argument("--keep", type=Path, help="keep the network in this folder, or measure the one that is there")
    parser.add_argument("--json", type=Path, help="write the results to this file")
    options = parser.parse_args(arguments)
    chromium = Brand.CHROMIUM.executable
    if chromium is None:
        raise SystemExit(Brand.CHROMIUM.absence)
    Mode.PAID.announce()
    with tempfile.TemporaryDirectory() as temporary:
        folder = options.keep or Path(temporary)
        folder.mkdir(exist_ok=True)
        rows = measure(CASES["many"].scaled(options.scale), options.clips_at_once, folder, chromium)
    for row in rows:
        print(f"{row['case']}: {row['median']:.2f} s")
    result.write(options.json, "organizer_page", rows, mode=Mode.PAID, scale=options.scale)


if __name__ == "__main__":
    main()
