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
from functools import partial
from pathlib import Path

import numpy as np
from playwright.sync_api import Browser, sync_playwright

from benchmarks.long_campaign import CASES, Case, hosting, join, open_campaign
from benchmarks.long_campaign import wait_for_checks as wait_for_validator
from benchmarks.support import babble, result
from benchmarks.support.recording_phone import CLIPS_AT_ONCE, RecordingPhone
from benchmarks.support.result import Mode, Row
from harness.browser_engine import Brand
from hydra_node.hosting.network import HostedNetwork, PersonStatus

REPETITIONS = 5
ONLINE_PHONES = 10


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


async def record_the_rest(network: HostedNetwork, case: Case, clips_at_once: int) -> None:
    """Let each person send the clips that the host lacks of them, so that an interrupted run can go on."""
    online = asyncio.Semaphore(ONLINE_PHONES)

    async def visit(person: PersonStatus) -> None:
        random = np.random.default_rng([person.number, person.items])
        record = partial(babble.speak, case.clip_seconds, random.uniform(90, 260), random)
        phone = RecordingPhone(network.person_link(person.name), 1, record, clips_at_once)
        async with online:
            await phone.contribute(case.clips_per_person - person.items)
            print(f"{person.name} has recorded", flush=True)

    await asyncio.gather(*(visit(each) for each in network.people() if each.items < case.clips_per_person))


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
            asyncio.run(join(campaign, case, network.invite(people=case.people).page_link))
        asyncio.run(record_the_rest(network, case, clips_at_once))
        organizer.session.run(partial(wait_for_validator, organizer, 1))
        organizer.campaign(1).review()
        link = network.status().organizer_link
        with sync_playwright() as tools, tools.chromium.launch(executable_path=chromium) as browser:
            page = browser.new_page()
            page.goto(link)
            page.goto(link.partition("#")[0] + "#job/1")
            page.locator("#job-summary", has_text="Speech kept").wait_for()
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
