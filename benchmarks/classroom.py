"""How a host's page copes when a whole class submits at once.

    python -m benchmarks.classroom [--cases 30 300] [--page-cores 1] [--json OUT]

Each case starts a real host and a speech campaign that wants exactly what the class will give. So many scripted phones,
all at one address, join with one code. Each then sends ten clips of 5 s at the same moment, and polls as the page does.
One further phone keeps opening connections and uploads that it never finishes. `--page-cores 0.167` stops the page's
process for five sixths of the time. The validator checks the clips meanwhile, without a model. The metrics are:

- `thanked`: the fraction of the phones whose upload was accepted. No phone tries twice.
- `seconds`: from the common start until the last thanks.
- `slowest_page_seconds`: the longest that a newcomer took meanwhile to load the page, all its scripts and the campaign.
- `published_seconds`: from the same start until every submission has been handed to the validator.

The benchmark fails if a submission is lost after its thanks. It needs Linux.
"""

import argparse
import asyncio
import contextlib
import tempfile
import threading
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any, NoReturn
from urllib.parse import urlsplit

import aiohttp
import numpy as np
import psutil

from benchmarks.long_campaign import Case, hosting, open_campaign
from benchmarks.support import babble, result
from benchmarks.support.recording_phone import encode_recordings
from benchmarks.support.result import Mode, Row
from harness.scripted_person import PageRefusedError, ScriptedPerson
from hydra_node.gateway.server import STATIC
from hydra_node.p2p.tasks import in_background

CLIPS_PER_PHONE = 10
CLIP_SECONDS = 5
BROWSER_CONNECTIONS = 6
STALLED_CONNECTIONS = 200
THROTTLE_SECONDS = 0.12
"""The period within which a throttled page runs for its share of the time."""


@contextlib.contextmanager
def throttled(process: psutil.Process, cores: float) -> Iterator[None]:
    """Let a process run for only this share of the time, as on a slow or busy laptop."""
    stopped = threading.Event()

    def throttle() -> None:
        while cores < 1 and not stopped.wait(cores * THROTTLE_SECONDS):
            process.suspend()
            stopped.wait((1 - cores) * THROTTLE_SECONDS)
            process.resume()

    thread = threading.Thread(target=throttle)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()


async def stall(phone: ScriptedPerson, campaign: int) -> NoReturn:
    """Hold many connections, each silent or in the middle of an upload, and renew them every ten seconds."""
    page = urlsplit(phone.page)
    upload = (
        f"POST /data/submissions?campaign={campaign} HTTP/1.1\r\nHost: {page.netloc}\r\n"
        f"Authorization: Bearer {phone.secret}\r\nContent-Length: 500\r\n\r\n\0"
    )
    while True:
        with contextlib.ExitStack() as held:
            for number in range(STALLED_CONNECTIONS):
                _, writer = await asyncio.open_connection(page.hostname, page.port)
                held.callback(writer.close)
                writer.write(upload.encode() if number % 2 else b"")
            await asyncio.sleep(10)


async def load_pages(newcomer: ScriptedPerson, durations: list[float]) -> NoReturn:
    """Load the page with an empty cache every second, and append the seconds that each load takes."""
    files = [f"/static/{path.relative_to(STATIC)}" for path in STATIC.rglob("*") if path.suffix in (".js", ".css")]

    async def fetch(browser: aiohttp.ClientSession, path: str) -> None:
        async with browser.get(newcomer.page + path, raise_for_status=True) as response:
            await response.read()

    while True:
        began = time.monotonic()
        try:
            async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=BROWSER_CONNECTIONS)) as browser:
                await fetch(browser, "/")
                await asyncio.gather(*(fetch(browser, path) for path in files))
            await newcomer.ask("/people/me")
            await newcomer.ask("/data/campaigns")
        finally:  # a load that is still under way at the end counts too
            durations.append(time.monotonic() - began)
        await asyncio.sleep(1)


async def prepare_upload(phone: ScriptedPerson, campaign: dict[str, Any], seed: int) -> bytes:
    """Fetch a phone's sentences, and return its recordings of them."""
    random = np.random.default_rng([1, seed])
    prompts = await phone.prompts(campaign["number"], CLIPS_PER_PHONE)
    assert prompts is not None
    return encode_recordings(campaign, prompts, partial(babble.speak, CLIP_SECONDS, random.uniform(90, 260), random))


async def submit_together(link: str, count: int, number: int, page: psutil.Process, cores: float) -> dict[str, float]:
    """Let `count` phones join, and submit to a campaign at the same moment. Return the metrics by name."""
    thanked_at: list[float] = []
    page_seconds: list[float] = []
    async with contextlib.AsyncExitStack() as stack:
        names = [f"Speaker {each}" for each in range(count + 2)]
        staller, newcomer, *phones = [await stack.enter_async_context(ScriptedPerson.opening(link, n)) for n in names]
        campaign = await newcomer.wait_for_campaign(number)
        bodies = [await prepare_upload(phone, campaign, seed) for seed, phone in enumerate(phones)]

        async def submit(phone: ScriptedPerson, body: bytes) -> None:
            try:
                submission = await phone.submit(campaign, body)
            except (PageRefusedError, aiohttp.ClientError, TimeoutError) as error:
                print(f"a phone was not thanked: {error!r}", flush=True)
                return
            thanked_at.append(time.monotonic())
            await phone.poll_until(number, submission["id"], "revealed")

        print(f"{count} phones have recorded, and now submit", flush=True)
        with throttled(page, cores):
            async with in_background(stall(staller, number), load_pages(newcomer, page_seconds)):
                began = time.monotonic()
                await asyncio.gather(*map(submit, phones, bodies, strict=True))
                published_at = time.monotonic()
    return {
        "thanked": len(thanked_at) / count,
        "seconds": max(thanked_at, default=published_at) - began,
        "slowest_page_seconds": max(page_seconds),
        "published_seconds": published_at - began,
    }


def measure(count: int, cores: float, folder: Path) -> list[Row]:
    """Run the case with `count` phones in an empty folder."""
    case = Case(str(count), CLIPS_PER_PHONE * count, CLIP_SECONDS, count, has_model=False)
    with hosting(folder / "organizer") as (organizer, network):
        campaign = open_campaign(organizer, case, folder)
        link = network.invite(people=count + 2).page_link
        services = psutil.Process(network.status().pid).children()
        (page,) = (each for each in services if "hydra_node.hosting.page" in each.cmdline())
        figures = asyncio.run(submit_together(link, count, campaign.number, page, cores))
    units = {"thanked": "fraction"}
    return [result.row(case.name, "hydra", name, units.get(name, "s"), [value]) for name, value in figures.items()]


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cases", nargs="+", type=int, default=[30, 300], help="the numbers of phones")
    parser.add_argument("--page-cores", type=float, default=1.0, help="the share of the time for which the page runs")
    parser.add_argument("--json", type=Path, help="write the results to this file")
    options = parser.parse_args(arguments)
    if not 0 < options.page_cores <= 1:
        parser.error("--page-cores must be above 0, and at most 1")
    Mode.PAID.announce()
    rows: list[Row] = []
    for count in options.cases:
        with tempfile.TemporaryDirectory() as folder:
            measured = measure(count, options.page_cores, Path(folder))
        for row in measured:
            print(f"{count}, {row['metric']}: {row['median']:,.2f} {row['unit']}", flush=True)
        rows += measured
        result.write(options.json, "classroom", rows, mode=Mode.PAID, page_cores=options.page_cores)


if __name__ == "__main__":
    main()
