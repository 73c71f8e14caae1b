"""A sponsor finds an invited cheat in its review, and a contributor withdraws after the campaign has ended."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

from hydra_node import CampaignRequest, Client, Config, JobRequest, Submission, TrainingOptions
from hydra_node.p2p.host import Host
from hydra_node.protocol.campaigns.documents import download_policy, policy_source
from hydra_node.session.node import WalletNode
from hydra_node.storage.datasets import run_with_peers
from tests.support.reviews import write_rows
from tests.support.validator.validators import World, running_world

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]
CONSENT = "For research on lending only."
LICENSE = "CC-BY-NC-4.0"


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    yield from running_world(tmp_path)


def write_table(path: Path, count: int, *, flipped: bool = False) -> Path:
    random = np.random.default_rng(count)
    rows = []
    for label in random.integers(2, size=count).tolist():
        rows.append(dict(zip("abcd", random.normal(3 * label, size=4), strict=True), label=label ^ flipped))
    return write_rows(path, rows)


def use_and_withdraw(config: Config, regretted: Submission, folder: Path) -> None:
    told: list[str] = []
    sponsor = Client(config, on_event=lambda event: told.append(str(event)))
    before = sponsor.campaign(1).wait()
    (reviewed,) = [
        each for each in sponsor.campaign(1).review().submissions() if each.number == regretted.number % 2**32
    ]
    assert reviewed.contradicts == "the reference"
    left = before.export(folder / "before") - reviewed.kept
    copy = sponsor.create_dataset(before)
    training = TrainingOptions(steps=2)
    paid = JobRequest(model="mlp", data="campaign:1", training=training, reward=500)
    following = CampaignRequest(reference="campaign:1", reward=100, window=900)
    job, campaign = sponsor.create_job(paid), sponsor.create_campaign(following)
    sponsor.session.signer.history.refresh()
    source = policy_source(sponsor.session.signer.history, campaign.number)
    policy = run_with_peers(sponsor.session, lambda ipfs: download_policy(ipfs, *source))
    assert policy.reference_lineage.license_name == LICENSE

    regretted.cancel()
    for number, data in enumerate([sponsor.dataset("campaign:1"), before, copy]):
        assert data.export(folder / f"after-{number}") == left
    assert sponsor.create_job(paid).number == job.number
    assert any(f"job {job.number} keeps what was withdrawn" in line for line in told)
    assert sponsor.create_campaign(following).number == campaign.number
    assert len(sponsor.campaign(1).review().submissions()) == 1

    local = JobRequest(model="mlp", data=[before.cid, folder / "reference.jsonl"], training=training)
    told.clear()
    sponsor.train_locally(local, folder / "model")
    assert any(f"left out {reviewed.kept} items of 1 withdrawn submission" in line for line in told)
    assert any(f"{before.cid}: {left} row(s)" in line for line in told)
    for name in ("before", "after-2", "model"):
        card = (folder / name / "README.md").read_text()
        assert LICENSE in card and CONSENT in card


async def test_later_jobs_and_exports_lack_withdrawn_rows(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    def config_of(name: str) -> Config:
        return Config(
            home=world.folder / name,
            password_file=world.folder / name / "password",
            rpc=world.chain.rpc_url,
            deployment=world.folder / "deployment.json",
            bootstrap=[str(host.address)],
        )

    def submit(name: str, count: int) -> Submission:
        file = write_table(world.folder / f"{name}.jsonl", count, flipped=name == "eve")
        return Client(config_of(name)).campaign(1).submit(file, wait=True)

    monkeypatch.setattr(WalletNode, "hand_over", lambda *_: None)  # no background node may outlive the test
    world.fund("sponsor", "ada", "eve", "validator")
    request = CampaignRequest(
        reference=write_table(world.folder / "reference.jsonl", 150),
        reward=1000,
        items=400,
        max_items=100,
        license_name=LICENSE,
        consent=CONSENT,
        window=900,
    )
    async with Host.start(world.folder / "peer") as host:
        async with world.time_warp(contributors=2):
            validator = world.validator("validator", str(host.address))
            await validator.wait_for("staked")
            campaign = await asyncio.to_thread(Client(config_of("sponsor")).create_campaign, request)
            for name in ("ada", "eve"):
                await asyncio.to_thread(campaign.invite, world.client(name).address, max_items=133)
            _, regretted = await asyncio.gather(
                asyncio.to_thread(submit, "ada", 40), asyncio.to_thread(submit, "eve", 41)
            )
            await asyncio.to_thread(campaign.wait)
        # The later job and campaign only need to be open, so nobody waits for a committee.
        validator.kill()
        monkeypatch.setattr("hydra_node.escrow.sponsoring.validator_stake", lambda _: 0)
        await asyncio.to_thread(use_and_withdraw, config_of("sponsor"), regretted, world.folder)
