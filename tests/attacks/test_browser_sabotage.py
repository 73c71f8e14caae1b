"""An invited browser gets a false result past its gateway, which is convicted for it."""

import asyncio
import contextlib
from collections.abc import Iterator
from pathlib import Path

import aiohttp
import pytest
import requests

from harness.scripted_browsers import ScriptedBrowser
from harness.virtual_phones import invite
from hydra_node.chain.bindings.events import JobOpened, TrainerBanned, TrainerJoined
from hydra_node.chain.contracts import actions
from hydra_node.compute.engine.manifest import MicroBatch
from hydra_node.compute.engine.model import FlatModel, Gradient
from hydra_node.gateway.pay.ledger import BrowserLedger, ledger_path
from hydra_node.p2p.tasks import in_background
from tests.support.gateway import staked_nodes, start_staked
from tests.support.training.trainers import Event, is_
from tests.support.validator.audited_job import STAKE, audited_job
from tests.support.validator.validators import HYDRA, World, running_world

JOB = {
    "micro_batch": 2, "steps": 30, "global_batch": 400, "audit_rate": 1, "rate": HYDRA // 10**3,
    "min_trainers": 2, "shares": "equal", "browsers": True,
}  # fmt: skip


class Saboteur(FlatModel):
    """Works honestly until it is told to lie."""

    is_lying = False

    def micro_gradient(self, batch: MicroBatch) -> Gradient:
        result = super().micro_gradient(batch)
        return result._replace(vector=result.vector + 1) if self.is_lying else result


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    yield from running_world(tmp_path)


async def test_the_gateway_names_and_bars_the_liar_and_pays_the_other_browser(world: World) -> None:
    async with contextlib.AsyncExitStack() as stack:
        enter = stack.enter_async_context
        job = await enter(audited_job(world, {"validator": ()}, "gateway", "ann", images=500, **JOB))
        wallet = job.client("gateway")
        honest = ScriptedBrowser(1, await asyncio.to_thread(FlatModel.of, job.job.program), wallet.address)
        saboteur = await asyncio.to_thread(Saboteur.of, job.job.program)
        liar = ScriptedBrowser(2, saboteur, wallet.address)
        with BrowserLedger.opened(ledger_path(wallet, world.folder / "gateway" / "data")) as ledger:
            for each in (honest, liar):
                invite(ledger, each.address)

        options = ("--web=127.0.0.1:0", "--check-rate=0", "--bootstrap", str(job.host.address))
        gateway = await start_staked(world, "gateway", "gateway", *options, module="tests.support.patient_gateway")
        (await enter(staked_nodes())).append(gateway)

        async def reported(kind: str) -> Event:
            """Wait for an event of the gateway, for as long as the job makes progress."""
            await job.until(lambda: any(each["event"] in (kind, "ended") for each in gateway.events), kind)
            return await gateway.wait_for(is_(kind))

        url = (await reported("gateway"))["url"].rstrip("/")
        http = await enter(aiohttp.ClientSession())
        await reported("joined")
        await job.until(lambda: requests.get(f"{url}/compute/offer", timeout=60).json(), "the offer")
        await enter(in_background(*[each.work(await each.connect(http, url)) for each in (honest, liar)]))
        await job.train("ann")

        account = f"{url}/compute/accounts/{honest.address}"
        await job.until(lambda: int(requests.get(account, timeout=60).json()["certified_wei"]), "certified wages")
        saboteur.is_lying = True
        result = await reported("gateway_result")
        traced = next(filter(is_("liar_traced"), gateway.events), None)
        assert traced is not None, f"no lie was traced: {result['message']}"
        slashed = (await job.event(TrainerBanned, trainer=wallet.address)).slashed

        assert liar.address in traced["message"] and result["banned"] == 1
        assert slashed == STAKE and result["browsers_wei"] > 0
        balance = job.sponsor.token.balance_of
        await job.until(lambda: balance(honest.address) == result["browsers_wei"], "the honest browser's pay")
        assert await asyncio.to_thread(balance, liar.address) == 0
        assert [(await each.account(http, url))["invited"] for each in (honest, liar)] == [True, False]

        # The trace has cleared the gateway's own machine, so it replaces its stake and takes the next job.
        offer = (await job.event(JobOpened)).terms
        next_job = await asyncio.to_thread(actions.open_job, job.sponsor, offer, job.job.terms)
        await job.event(TrainerJoined, job_id=next_job, trainer=wallet.address)
