"""Browser test helpers: a dashboard with an open campaign, and Chromium."""

import asyncio
import contextlib
import json
import os
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Coroutine, Iterator
from typing import Any

import pytest
from playwright.sync_api import Page, expect

from harness.browser_engine import Brand
from hydra_node.datasets.items import pack
from hydra_node.devnet import network_file
from hydra_node.p2p.host import Host
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from tests.support.items import array_view
from tests.support.paths import ROOT
from tests.support.submissions import read_items
from tests.support.validator.sponsor import Sponsor
from tests.support.validator.validators import OFFER, PASSWORD, TERMS, World, digits_files, quiet

FLAGS = ["--no-sandbox", "--disable-gpu", "--disable-background-networking"]
SCREENSHOTS = ROOT / "build" / "screenshots"
AXE = ROOT / "node_modules" / "axe-core" / "axe.min.js"
TITLE = "digits <img src=x onerror=alert(1)>"
START_SECONDS = 60.0

VIEW = array_view((8, 8), classes=10, scale=16.0)

# A page's own timeout does not apply to `expect`, whose default of 5 s would test the machine's speed.
expect.set_options(timeout=1000 * START_SECONDS)


class Background:
    """An event loop in a background thread, because Playwright's calls block."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever)
        self._thread.start()

    def run[T](self, work: Coroutine[Any, Any, T], seconds: float = START_SECONDS) -> T:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(seconds)

    @contextlib.contextmanager
    def entered[T](self, context: contextlib.AbstractAsyncContextManager[T]) -> Iterator[T]:
        value = self.run(context.__aenter__())
        try:
            yield value
        finally:
            self.run(context.__aexit__(None, None, None))

    def close(self) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()


@contextlib.asynccontextmanager
async def sponsored(world: World) -> AsyncIterator[tuple[Host, int]]:
    """Open and serve a campaign. Yield the sponsor's host and the campaign ID."""
    files = digits_files(world.folder)
    async with Host.start(world.folder / "sponsor" / "data") as host:
        sponsor = Sponsor(host, world.client("sponsor"), quiet)
        reference = await sponsor.add(pack(read_items(files["reference"], VIEW)))
        policy = CampaignPolicy(
            price_wei=10**20,
            title=TITLE,
            columns=VIEW.columns,
            reference=str(reference),
            license="CC0-1.0",
            consent="I made these digits myself and give them away.",
            max_items=TERMS.max_items,
        )
        yield host, await sponsor.open_campaign(policy, OFFER, TERMS)


@contextlib.contextmanager
def dashboard(world: World, bootstrap: str, *, home: str = "visitor") -> Iterator[str]:
    """Run `hydra-node dashboard` in a subprocess and yield its URL."""
    command = [
        *(sys.executable, "-m", "hydra_node", "dashboard", "--web", "127.0.0.1:0", "--json"),
        *("--demo", str(world.folder)),
    ]
    network_file.write(world.folder, world.chain.rpc_url, (bootstrap,))
    environment = {**os.environ, "HYDRA_HOME": str(world.folder / home), "HYDRA_PASSWORD": PASSWORD}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            yield json.loads(process.stdout.readline())["url"]
        finally:
            process.terminate()
            try:
                process.wait(20)
            except subprocess.TimeoutExpired:
                process.kill()


def require_browser(brand: Brand = Brand.CHROMIUM) -> str:
    """Return the path of a browser, or skip the test if it is not installed."""
    executable = brand.executable
    if executable is None:
        pytest.skip(brand.absence)
    return executable


def accessibility_issues(page: Page) -> list[str]:
    """Return serious axe violations and horizontal overflow."""
    wider = page.evaluate("document.documentElement.scrollWidth > innerWidth")
    found = page.evaluate("axe.run()")["violations"]
    serious = [each for each in found if each["impact"] in {"serious", "critical"}]
    return ["too wide"] * wider + [f"{each['id']}: {each['nodes'][0]['html']}" for each in serious]
