"""Emulated phones and native trainers finish a paid, audited job, although one phone lies and one tab closes."""

import asyncio
import contextlib
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.async_api import Browser, BrowserContext, Page, async_playwright, expect

from harness.single_process import accuracy, train_single
from hydra_node.chain.bindings.events import TrainerBanned
from hydra_node.compute.engine.state import read_checkpoint
from hydra_node.gateway.server import STATIC
from hydra_node.protocol.jobs.job_files import final_checkpoint
from tests.support.browser import AXE, FLAGS, SCREENSHOTS, require_browser
from tests.support.commands import run_in
from tests.support.gateway import staked_nodes, start_staked
from tests.support.slow_devices import slow_link, slow_renderers
from tests.support.training.trainers import at, is_
from tests.support.validator.audited_job import audited_job
from tests.support.validator.validators import World, running_world

pytestmark = pytest.mark.timeout(900)
TIMEOUT_MS = 180_000
JOB = {
    "hidden": (128,), "scale": 1 / 16, "micro_batch": 4,
    "optimizer": {"name": "adamw", "lr": 0.01, "schedule": "linear"},
    "steps": 140, "global_batch": 144, "audit_rate": 0.25, "validation_split": 0.4,
    "min_trainers": 3, "shares": "equal", "browsers": True, "min_link_speed": 10_000,
}  # fmt: skip
LIAR = """
export async function loadEngine(...options) {
  const engine = await loadHonestEngine(...options);
  return {
    async gradient(...inputs) {
      const result = await engine.gradient(...inputs);
      new Int32Array(result.buffer)[0] ^= 1 << 22;
      return result;
    },
  };
}
"""


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    yield from running_world(tmp_path)


def invitation(world: World) -> str:
    """Invite a device to the running gateway, and return the fragment of its link."""
    network = ("--rpc", world.chain.rpc_url, "--deployment", str(world.folder / "deployment.json"))
    home = world.folder / "gateway"
    made = run_in(home / "home", "device", "invite", "--yes", *network, "--data-dir", str(home / "data"))
    assert made.returncode == 0, made.stderr
    return str(re.findall("#invitation=[0-9a-f]+", made.stdout)[0])


async def phone(browser: Browser) -> BrowserContext:
    """Return a fresh profile without a wallet."""
    context = await browser.new_context(viewport={"width": 360, "height": 740}, is_mobile=True, has_touch=True)
    context.set_default_timeout(TIMEOUT_MS)
    return context


async def compute(context: BrowserContext, url: str) -> Page:
    """Open the link and start computing, with one tap."""
    page = await context.new_page()
    await page.goto(url)
    await expect(page.locator("#compute-offer")).to_contain_text(re.compile(r"[\d.]+ [kM]B once"), timeout=TIMEOUT_MS)
    await page.get_by_role("button", name="Start computing").tap()
    await shows(page, "#compute-status", "Waiting for samples|Computing")
    return page


async def shows(page: Page, selector: str, pattern: str) -> None:
    await expect(page.locator(selector)).to_contain_text(re.compile(pattern), timeout=TIMEOUT_MS)


async def set_hidden(page: Page, *, hidden: bool) -> None:
    await page.evaluate(
        """(value) => {
            Object.defineProperty(document, "hidden", { value, configurable: true });
            document.dispatchEvent(new Event("visibilitychange"));
        }""",
        hidden,
    )


async def test_three_phones_and_two_trainers_finish_a_paid_job(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HYDRA_CPU_LIMIT", "0.03")  # or each step of this tiny model would end before any round trip
    chromium = require_browser()
    async with contextlib.AsyncExitStack() as stack:
        enter = stack.enter_async_context
        job = await enter(audited_job(world, {"validator": ()}, "gateway", "ann", "ben", images=1500, **JOB))
        started, peer = await enter(staked_nodes()), ("--bootstrap", str(job.host.address))
        # Every result is checked, or the lie would get the gateway convicted, as in tests/attacks.
        options = ("--web", "127.0.0.1:0", "--check-rate=1")
        started.append(gateway := await start_staked(world, "gateway", "gateway", *options, *peer))
        port = (await gateway.wait_for(is_("gateway")))["port"]
        playwright = await enter(async_playwright())
        browser = await enter(await playwright.chromium.launch(executable_path=chromium, args=FLAGS))
        contexts = [await phone(browser) for _ in range(3)]
        urls = [f"http://127.0.0.1:{await enter(slow_link(port))}/" for _ in contexts]
        engine = (STATIC / "engine.js").read_text().replace("export async function load", "async function loadHonest")
        engine += LIAR
        await contexts[2].route("**/engine.js", lambda to: to.fulfill(body=engine, content_type="text/javascript"))
        await gateway.wait_for(is_("joined"))
        urls = [url + await asyncio.to_thread(invitation, world) for url in urls]

        with slow_renderers(4):
            steady, closed, liar = await asyncio.gather(*map(compute, contexts, urls, strict=False))
            await set_hidden(steady, hidden=True)
            await shows(steady, "#compute-status", "Paused while this tab is hidden")
            await set_hidden(steady, hidden=False)
            started += [await start_staked(world, name, "stake-and-train", *peer) for name in ("ann", "ben")]
            await gateway.wait_for(at(40))
            await steady.screenshot(path=SCREENSHOTS / "phone-computing.png")
            await closed.close()
            downloads: list[str] = []
            contexts[1].on("request", lambda request: downloads.append(request.url))
            reopened = await compute(contexts[1], urls[1])
            await shows(reopened, "#compute-totals", "samples? computed")
            assert downloads and not any("/compute/files/" in url for url in downloads), "the model is cached"
            await shows(liar, "#compute-status", "was wrong")
            result = await gateway.wait_for(is_("gateway_result"))

        async def balance(page: Page) -> int:
            return job.sponsor.token.balance_of(await page.text_content("#paid-to") or "")

        paid = []
        for page in (steady, reopened):
            await shows(page, "#compute-money", "Paid")
            paid.append(await balance(page))
        assert min(paid) > 0 and result["banned"] == 1 and await balance(liar) == 0
        assert result["browsers_wei"] == sum(paid) and result["checked"] == result["delegated"]
        assert not job.sponsor.history.find(TrainerBanned)
        await steady.screenshot(path=SCREENSHOTS / "phone-paid.png", full_page=True)
        await steady.evaluate(AXE.read_text(encoding="utf-8"))
        assert [each["id"] for each in (await steady.evaluate("axe.run()"))["violations"]] == []

        program, validation = job.job.program, job.job.validation
        model = await asyncio.to_thread(job.host.ipfs.cat, await final_checkpoint(job.sponsor, job.host.ipfs, 1))
        together = await asyncio.to_thread(accuracy, program, read_checkpoint(program, model), validation)
        alone = (await asyncio.to_thread(train_single, program, job.job.samples, validation)).test_accuracy
        print(f"accuracy {together:.2%}, in one process {alone:.2%}; HYDRA paid:", *(wei / 1e18 for wei in paid))
        print("gateway:", result)
        assert alone > 0.95 and abs(together - alone) <= 0.01
