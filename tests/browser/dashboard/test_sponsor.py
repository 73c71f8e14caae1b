"""A sponsor's path on a machine without a trainer: follow a job, download its model, and see another one canceled."""

import asyncio
import contextlib
import zipfile
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, expect, sync_playwright

from harness.planning import plan_request
from hydra_node.chain.bindings.structs import JobTerms, TrainingTerms
from hydra_node.chain.contracts import actions
from hydra_node.compute.spec import TrainingSpec
from hydra_node.jobs import records
from hydra_node.models.options import TrainingOptions
from hydra_node.p2p.host import Host
from tests.browser.dashboard.test_dashboard import TIMEOUT_MS
from tests.support.browser import (
    AXE,
    FLAGS,
    SCREENSHOTS,
    TITLE,
    Background,
    accessibility_issues,
    dashboard,
    require_browser,
)
from tests.support.model_cards import card_predict
from tests.support.training import trainers
from tests.support.validator.audited_job import publish_dataset
from tests.support.validator.validators import HYDRA, World, digits_files, running_world

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]
OFFER = (200 * HYDRA, 10 * HYDRA, 86_400, 600)


@dataclass
class Scene:
    world: World
    url: str
    browser: Browser

    def open(self, width: int, job: int) -> Page:
        page = self.browser.new_context(viewport={"width": width, "height": 800}).new_page()
        page.set_default_timeout(TIMEOUT_MS)
        page.on("pageerror", lambda error: print(error.stack))
        page.goto(self.url)
        page.locator("#jobs tr", has_text=f"Job {job} ·").get_by_role("link").click()
        return page


def plan_job(host: Host, dataset: str, home: Path) -> TrainingSpec:
    """Plan the job, and record it in the sponsor's `home` as `job create` does, so that its page validates it."""
    options = TrainingOptions(steps=100, batch=64, validation_split=0.25)
    planned = plan_request(host.ipfs, model="mlp", data=dataset, training=options)
    provenance = planned.spec.provenance.replace(title=TITLE)
    spec = planned.spec.replace(provenance=provenance, audit_rate=0.1)
    records.save_own_job(home, spec.digest(), planned.validation)
    return spec


@contextlib.asynccontextmanager
async def training(world: World) -> AsyncIterator[Host]:
    """Run job 1 with a validator and two trainers, whose files the dashboard cannot see."""
    async with Host.start(world.folder / "sponsor" / "data") as host:
        validator = world.validator("validator", str(host.address))
        others = trainers.World(
            world.folder / "other" / "machines", world.chain.rpc_url, world.folder / "deployment.json", host
        )
        others.folder.mkdir(parents=True)
        sponsor = world.client("sponsor")
        try:
            for account in (trainers.A, trainers.B):
                await asyncio.to_thread(sponsor.token.transfer, trainers.wallet(account).address, 200 * HYDRA)
                await others.train(account)
            data = await asyncio.to_thread(publish_dataset, host, digits_files(world.folder)["reference"])
            spec = await asyncio.to_thread(plan_job, host, data, world.folder / "sponsor")
            cid = await asyncio.to_thread(host.ipfs.add, spec.canonical_bytes())
            await validator.wait_for("staked")
            terms = TrainingTerms(HYDRA // 50, trainers.STAKE, spec.steps, 2, spec.seats)
            await asyncio.to_thread(actions.open_job, sponsor, JobTerms(spec.digest(), str(cid), *OFFER), terms)
            yield host
        finally:
            await others.stop()


@pytest.fixture(scope="module")
def scene(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Scene]:
    chromium, background = require_browser(), Background()
    with contextlib.closing(background):
        for world in running_world(tmp_path_factory.mktemp("sponsor")):
            world.fund("sponsor", "validator")
            with (
                background.entered(training(world)) as host,
                dashboard(world, str(host.address), home="sponsor") as url,
                sync_playwright() as playwright,
            ):
                yield Scene(world, url, playwright.chromium.launch(executable_path=chromium, args=FLAGS))


@pytest.mark.parametrize("width", [1200, 360])
def test_follow_a_job_and_download_its_model(scene: Scene, width: int, tmp_path: Path) -> None:
    page = scene.open(width, 1)
    expect(page.locator("#job-curves canvas")).not_to_have_count(0, timeout=TIMEOUT_MS)
    page.screenshot(path=SCREENSHOTS / f"job-early-{width}.png", full_page=True)
    expect(page.locator("#job-title")).to_contain_text("settled", timeout=2 * TIMEOUT_MS)
    expect(page.locator("#job-title")).to_contain_text(TITLE)
    expect(page.locator("#job-audits")).to_contain_text("Pay is settled for 100 steps.", timeout=TIMEOUT_MS)
    for text in ("100 of 100 steps", "138 HYDRA"):  # 128 of pay and 10 of fees
        expect(page.locator("#job-summary")).to_contain_text(text)
    expect(page.locator("#job-audits")).to_contain_text("No offense found")
    expect(page.locator("#job-audits")).to_contain_text("signatures checked. Validators are paid to replay a secret 10")
    for account in (trainers.A, trainers.B):
        expect(page.locator("#job-audits")).to_contain_text(trainers.wallet(account).address[:6])
    # Once a job has ended, its result and its model come before its curves.
    expect(page.locator("#job-outcome h2, #job-try h2, #job-model h2").first).to_be_in_viewport(ratio=1)
    page.screenshot(path=SCREENSHOTS / f"job-top-{width}.png")
    if width > 360:  # the archive is then ready for the phone
        page.get_by_role("button", name="Prepare the model").click()
    with page.expect_download() as download:
        page.get_by_role("link", name="Download").click()
    with zipfile.ZipFile(download.value.path()) as archive:
        archive.extractall(tmp_path)
    assert card_predict(tmp_path / "hydra-job-1")
    expect(page.locator("#job-outcome")).to_contain_text("Accuracy of the trained model", timeout=TIMEOUT_MS)
    expect(page.locator("#job-curves canvas")).to_have_count(2)
    page.screenshot(path=SCREENSHOTS / f"job-{width}.png", full_page=True)
    page.evaluate(AXE.read_text(encoding="utf-8"))
    assert accessibility_issues(page) == []

    page.get_by_role("link", name="Overview").click()
    row = page.locator("#jobs tr", has_text=TITLE)
    expect(row).to_contain_text("100 of 100 steps", timeout=TIMEOUT_MS)
    assert accessibility_issues(page) == []


@pytest.mark.parametrize("width", [1200, 360])
def test_see_a_canceled_job(scene: Scene, width: int) -> None:
    scene.world.validators[0].stop()  # it would decline the invalid spec, which ends the job
    client = scene.world.client("sponsor")
    terms = TrainingTerms(1, trainers.STAKE, 10, 2, seats=64)
    job = actions.open_job(client, JobTerms(bytes(32), "<img src=x onerror=alert(1)>", *OFFER), terms)
    actions.collect(client)  # the refunds of earlier jobs
    before, page = client.token.balance_of(client.address), scene.open(width, job)
    page.on("dialog", lambda _: pytest.fail("a script in a name was run"))
    expect(page.locator("#job-summary")).to_contain_text(f"Job {job}", timeout=TIMEOUT_MS)
    client.settlements.cancel(job)
    expect(page.locator("#job-summary")).to_contain_text("cancel", timeout=TIMEOUT_MS)
    actions.collect(client)
    assert client.token.balance_of(client.address) == before + 200 * HYDRA
