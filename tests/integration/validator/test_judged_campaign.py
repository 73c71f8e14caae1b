"""On Ganache, wallets judge answers through IPFS and are paid, and a staked trainer runs DPO on the result."""

import asyncio
import csv
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import datasets
import pytest

from hydra_node import CampaignRequest, Client, Config, JobRequest, PaymentOptions, TrainingOptions
from hydra_node.chain.bindings.events import Revealed
from hydra_node.ipfs.errors import StorageError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.p2p.host import Host
from hydra_node.session.node import WalletNode
from tests.support.gateway import staked_nodes, start_staked
from tests.support.judging import right_choice, sums
from tests.support.reviews import HATEFUL, save_moderator, write_rows
from tests.support.training.pretrained import save_model
from tests.support.validator.validators import World, eventually, running_world

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
PAIRS, STEPS = 40, 4
HONEST, LAZY = ("ann", "ben", "cem"), "lazy"
BETTER = "Nothing at all"


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    yield from running_world(tmp_path, kind="ganache")


def judge(client: Client, name: str, sheet: Path):
    """Fill in a sheet as a spreadsheet would, submit it, and return the result."""
    campaign = client.campaign(1)
    campaign.pairs(out=sheet)
    with sheet.open(encoding="utf-8-sig", newline="") as file:
        rows = list(csv.DictReader(file))
    assert len(rows) == PAIRS and not any("model" in each for row in rows for each in (*row, *row.values()))
    for row in rows:
        row["choice"] = "a" if name == LAZY else right_choice(row)
        row["own_answer"] = {("ann", "0 and 0?"): BETTER, ("ben", "1 and 1?"): HATEFUL}.get((name, row["prompt"]), "")
    with sheet.open("w", encoding="utf-8", newline="") as file:
        csv.writer(file, delimiter=";").writerows([rows[0], *(each.values() for each in rows)])
    return campaign.submit(sheet, wait=True).wait()


async def test_wallets_judge_and_a_staked_trainer_learns_from_them(world: World, monkeypatch) -> None:
    def client_of(name: str) -> Client:
        home = world.folder / name
        chain = {"rpc": world.chain.rpc_url, "deployment": world.folder / "deployment.json"}
        config = Config(home=home, password_file=home / "password", bootstrap=[peer], moderation=moderator, **chain)
        return Client(config)

    def start_judging(name: str) -> asyncio.Task:
        return asyncio.create_task(asyncio.to_thread(judge, client_of(name), name, world.folder / f"{name}.csv"))

    def revealed() -> list[Revealed]:
        history.refresh()
        return history.find(Revealed, job_id=1)

    monkeypatch.setattr(WalletNode, "hand_over", lambda *_: None)  # leaves no background node behind
    world.fund("sponsor", "validator", "trainer", LAZY, *HONEST)
    history, moderator = world.client("trainer").history, save_moderator(world.folder / "moderator")
    named = {"model_a": "right model", "model_b": "wrong model"}
    file = write_rows(world.folder / "pairs.jsonl", [each | named for each in sums(PAIRS)])
    request = CampaignRequest(pairs=file, reward=1000, items=5 * PAIRS, window=900)
    async with Host.start(world.folder / "peer") as host, staked_nodes() as nodes:
        peer = str(host.address)
        validator, sponsor = world.validator("validator", peer), client_of("sponsor")
        await validator.wait_for("staked")
        campaign = await asyncio.to_thread(sponsor.create_campaign, request)
        for name in (*HONEST, LAZY):
            await asyncio.to_thread(campaign.invite, world.client(name).address, max_items=PAIRS)

        judging = {name: start_judging(name) for name in HONEST}
        await eventually(lambda: len(revealed()) == len(HONEST) or any(map(asyncio.Task.done, judging.values())), "all")
        assert not [each.result() for each in judging.values() if each.done()]
        payload = Cid.parse(revealed()[0].cid)
        with pytest.raises(StorageError):  # or a later judge could copy it
            await asyncio.to_thread(host.ipfs.cat, payload, timeout=5)
        async with world.time_warp(contributors=len(HONEST) + 1):
            judging[LAZY] = start_judging(LAZY)
            scored = dict(zip(judging, await asyncio.gather(*judging.values()), strict=True))
            await asyncio.to_thread(campaign.wait)
        assert await asyncio.to_thread(host.ipfs.cat, payload, timeout=60)
        price = (await asyncio.to_thread(campaign.status)).policy.price_wei
        assert [scored[name].amount_wei for name in (*HONEST, LAZY)] == [*[PAIRS * price] * len(HONEST), 0]

        review = await asyncio.to_thread(campaign.review)
        [flagged] = [each.number for each in review.submissions() if each.flagged]
        review.drop(flagged, [each.index for each in review.items(flagged, state="flagged")])
        shares = review.model_shares()
        assert [(each.model, each.share) for each in shares] == [("right model", 1), ("wrong model", 0)]
        out = world.folder / "judged.parquet"
        await asyncio.to_thread(campaign.export, out)
        rows = datasets.Dataset.from_parquet(str(out), cache_dir=str(world.folder / "cache"))
        chosen = [each[0]["content"] for each in rows["chosen"]]
        assert sum(each.startswith("It is") for each in chosen) >= PAIRS
        assert {each for each in chosen if not each.startswith("It is")} == {BETTER}

        job = JobRequest(
            model=await asyncio.to_thread(save_model, "llama", world.folder / "model"),
            data=campaign,
            reward=100,
            training=TrainingOptions(steps=STEPS, batch=8, validation_split=0, min_trainers=1),
            payment=PaymentOptions(audit_rate=1),
        )
        nodes.append(trainer := await start_staked(world, "trainer", "stake-and-train", "--bootstrap", peer))
        trained = await asyncio.to_thread(sponsor.create_job, job, wait=True)
        status = await asyncio.to_thread(trained.status)
        assert status.certified_steps == validator.events("audited")[-1]["steps"] == STEPS
        assert (await trainer.wait_for(lambda event: event["event"] == "claimed"))["amount_wei"] > 0
        exported = await asyncio.to_thread(trained.export, world.folder / "tuned")
        assert exported and "preference" in (world.folder / "tuned/README.md").read_text()

        second = await asyncio.to_thread(sponsor.create_campaign, replace(request, request_id="again"))
        titles = [(await asyncio.to_thread(each.status)).policy.title for each in (campaign, second)]
        assert len(set(titles)) == 2
