"""A confirmed person's tab begins to lie once a host's page has stopped checking all of its results."""

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NoReturn

import aiohttp
import pytest

from harness.scripted_browsers import ScriptedBrowser
from harness.scripted_person import PageRefusedError, ScriptedPerson
from hydra_node import JobRequest, PaymentOptions, TrainingOptions
from hydra_node.compute.engine.manifest import MicroBatch
from hydra_node.compute.engine.model import FlatModel, Gradient
from hydra_node.compute.inputs import open_program
from hydra_node.datasets.readers import ReadOptions
from hydra_node.gateway.service import PROBATION
from hydra_node.hosting.network import PersonStatus
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.p2p.tasks import in_background
from hydra_node.protocol.jobs.job_files import load_spec
from hydra_node.session.config import config_file
from hydra_node.storage.datasets import run_with_peers
from tests.support.hosting import Hosted, hosted

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]
BATCH = 256


class Saboteur(FlatModel):
    """Falsifies one result each time that it is told to. The page's checks then usually leave it to the validator."""

    is_lying = False

    def micro_gradient(self, batch: MicroBatch) -> Gradient:
        result = super().micro_gradient(batch)
        is_lying, self.is_lying = self.is_lying, False
        return result._replace(vector=result.vector + 1) if is_lying else result


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Hosted]:
    with hosted(tmp_path / "host") as running:
        # Otherwise each step of this tiny model would end before any round trip.
        config_file(running.folder.path / "page").write_text('cpu_limit = "0.01"\n')
        yield running


def open_job(host: Hosted, rows: Path, title: str) -> int:
    """Open a job in which the validator replays every step. All such jobs have the same program."""
    request = JobRequest(
        data=rows,
        model="mlp",
        title=title,
        columns=ReadOptions(label="label"),
        early_stopping=False,
        training=TrainingOptions(steps=5000, batch=BATCH, min_trainers=1, browsers=True),
        payment=PaymentOptions(audit_rate=1),
    )
    return host.owner.create_job(request).number


def models_of(host: Hosted, job: int) -> tuple[FlatModel, Saboteur]:
    session = host.owner.session

    def load(ipfs: IpfsClient) -> tuple[FlatModel, Saboteur]:
        program = open_program(ipfs, load_spec(session.reader, ipfs, job)[0])
        return FlatModel.of(program), Saboteur.of(program)

    return run_with_peers(session, load, session.signer)


async def lend(person: ScriptedPerson, key: int, model: FlatModel) -> NoReturn:
    """Do what the page does once its button is pressed, but try again even after a refusal."""
    while True:
        if offer := await person.ask("/compute/offer", cores=1):
            tab = ScriptedBrowser(key, model, offer["gateway"])
            with contextlib.suppress(PageRefusedError, aiohttp.WSServerHandshakeError):
                ticket = await person.ask("/people/tickets", b"")
                await tab.work(await tab.connect(person.http, person.page, ticket=ticket, job=offer["job"]))
        await asyncio.sleep(1)


async def keep_ready(person: ScriptedPerson) -> NoReturn:
    while True:
        await person.ask("/compute/offer", cores=1)
        await asyncio.sleep(3)


async def test_the_liar_is_named_and_barred_and_the_other_tab_trains_the_next_job(host: Hosted, tmp_path: Path) -> None:
    async def until(is_done: Callable[[PersonStatus, PersonStatus], object]) -> list[PersonStatus]:
        while not is_done(*(people := await asyncio.to_thread(host.network.people))):  # noqa: ASYNC110
            await asyncio.sleep(2)
        return people

    rows = tmp_path / "rows.csv"
    rows.write_text("x,label\n" + "".join(f"{x / 600},{'low' if x < 300 else 'high'}\n" for x in range(600)))
    first = await asyncio.to_thread(open_job, host, rows, "first")
    honest, saboteur = await asyncio.to_thread(models_of, host, first)
    code = await asyncio.to_thread(host.page_link)
    async with ScriptedPerson.opening(code, "Ann") as ann, ScriptedPerson.opening(code, "Eve") as eve:
        host.network.confirm_people()
        async with in_background(keep_ready(ann), lend(ann, 1, honest), lend(eve, 2, saboteur)):
            await until(lambda _, liar: liar.samples > 2 * PROBATION * honest.program.manifest.micro_batch)
            while not (await asyncio.to_thread(host.network.people))[1].barred:
                saboteur.is_lying = True
                await asyncio.sleep(2)

            await asyncio.to_thread(host.owner.job(first).cancel)
            await asyncio.to_thread(host.owner.job(first).wait)
            before = await asyncio.to_thread(host.network.people)
            await asyncio.to_thread(open_job, host, rows, "second")
            after = await until(lambda helper, _: helper.samples > before[0].samples + BATCH)

    assert [(each.name, each.barred) for each in after] == [("Ann", False), ("Eve", True)]
    assert after[1].samples == before[1].samples
