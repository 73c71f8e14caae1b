"""A sponsor buys texts, and reviews them in Python and on the dashboard."""

import asyncio
import random
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
import requests

from hydra_node import CampaignRequest, Client, Config, HydraError, JobRequest, run_dashboard
from hydra_node.campaigns.contributing.submit import Submitter
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.events import DashboardStarted, Event
from hydra_node.p2p.host import Host
from hydra_node.session.node import WalletNode
from tests.support.reviews import HATEFUL, save_moderator, write_rows
from tests.support.submissions import prepare
from tests.support.validator.validators import World, quiet, running_world

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
WORDS = [
    first + last for first in ("ban", "cor", "dil", "fem", "gus", "hap") for last in ("ta", "ken", "mo", "lis", "vu")
]
REFERENCE_ITEMS = 120


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    yield from running_world(tmp_path)


def write_texts(path: Path, count: int) -> Path:
    draw = random.Random(count)
    return write_rows(path, [{"text": " ".join(draw.sample([*WORDS, HATEFUL], 8))} for _ in range(count)])


def restore_on_the_dashboard(config: Config, item: int) -> None:
    keyless = Client(replace(config, wallet="dashboard", password_file=None))
    with run_dashboard(keyless, web="127.0.0.1:0") as serving, requests.Session() as http:
        started = next(event for event in serving.watch() if isinstance(event, DashboardStarted))
        origin, _, key = started.url.partition("/#key=")
        http.headers["Authorization"] = f"Bearer {key}"
        assert http.get(f"{origin}/jobs/1").json()["page"]["can_review"]
        assert HATEFUL in http.get(f"{origin}/jobs/1/review?submission=1&state=flagged").text
        assert http.post(f"{origin}/jobs/1/review", json={"action": "restore", "submission": 1, "items": [item]}).ok


def review_and_repeat(config: Config, request: CampaignRequest) -> None:
    with pytest.raises(HydraError, match="not checked for hate speech"):
        Client(replace(config, moderation=str(config.home / "keystore"))).campaign(1).wait()
    told: list[Event] = []
    sponsor = Client(config, on_event=told.append)
    campaign = sponsor.campaign(1)
    review = campaign.review()
    (submission,) = review.submissions()
    assert submission.kept > 0 and submission.flagged > 1

    review.drop(1)
    with pytest.raises(HydraError, match=r"(?s)all items.*campaign review 1"):
        campaign.wait()
    review.restore(1)
    restore_on_the_dashboard(config, review.items(1, state="flagged")[0].index)
    assert campaign.export(config.home / "bought.parquet") == REFERENCE_ITEMS + submission.kept + submission.flagged
    assert any(f"kept {submission.flagged - 1} item" in str(event) for event in told)

    with pytest.raises(HydraError, match=r"not confirmed: .* flags nobody has reviewed"):
        cautious = Client(config, confirm=lambda _: False)
        cautious.create_job(JobRequest(model="mlp", data=campaign.wait(), reward=1))

    assert sponsor.create_campaign(request).number == 1

    # The sponsor's collection has the accepted items and each later decision, and needs neither a chain nor a node.
    review.drop(1, [review.items(1, state="kept")[0].index])
    [table] = config.home.glob("bought/*/collections/1/metadata.csv")
    assert len(table.read_text(encoding="utf-8").splitlines()) == 1 + submission.kept + submission.flagged
    offline = Client(replace(config, wallet="lost", data_dir=config.home / "empty node"))
    count = offline.dataset("campaign:1").export(config.home / "offline.parquet")
    assert count == REFERENCE_ITEMS + submission.kept + submission.flagged - 1


async def test_the_dataset_follows_the_review(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    def config_of(name: str) -> Config:
        return Config(
            home=world.folder / name,
            password_file=world.folder / name / "password",
            rpc=world.chain.rpc_url,
            deployment=world.folder / "deployment.json",
            bootstrap=[str(host.address)],
            moderation=moderator,
        )

    monkeypatch.setattr(WalletNode, "hand_over", lambda *_: None)  # a background node would moderate the texts first
    world.fund("sponsor", "contributor", "validator")
    moderator = save_moderator(world.folder / "moderator")
    reference = write_texts(world.folder / "reference.jsonl", REFERENCE_ITEMS)
    request = CampaignRequest(reference=reference, reward=1000, encoder="none", window=900)
    client = world.client("contributor")
    async with Host.start(world.folder / "peer") as host, world.time_warp(contributors=1):
        await world.validator("validator", str(host.address)).wait_for("staked")
        await asyncio.to_thread(Client(config_of("sponsor")).create_campaign, request)
        submitter = Submitter(host, client, SecretStore(world.folder / "secrets"), 1, quiet)
        prepared = prepare(await submitter.policy(), write_texts(world.folder / "submission.jsonl", 40))
        await submitter.outcome(await submitter.contribute(prepared, wait=False))
        with pytest.raises(HydraError, match="only its sponsor"):
            await asyncio.to_thread(Client(config_of("contributor")).campaign(1).review)
        await asyncio.to_thread(review_and_repeat, config_of("sponsor"), request)
