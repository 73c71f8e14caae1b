"""On-chain scoring of a campaign: consensus, a copied commitment and crash recovery."""

import asyncio
import json
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from hydra_node.chain.bindings.events import BallotRevealed, FeePaid
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.escrow.documents import fetch_policy
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.p2p.host import Host
from hydra_node.protocol.claims import claim_job, final_result
from hydra_validator.campaign.sandboxed import load_reference
from hydra_validator.committee.judge import Opinion, Services
from hydra_validator.scoring.report import verify as verify_report
from hydra_validator.validator import verify
from tests.support.chain.committee import skip_time
from tests.support.chain.history import wait_for_event
from tests.support.chain.projection_check import assert_projection_matches_contracts
from tests.support.validator.campaigns import open_campaign
from tests.support.validator.validators import (
    OFFER,
    WINDOW,
    ValidatorProcess,
    World,
    eventually,
    quiet,
    running_world,
)

pytestmark = pytest.mark.slow

NAMES = ("sponsor", "honest", "noise", "validator-a", "validator-b", "validator-c")


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    yield from running_world(tmp_path, grace_seconds=WINDOW)


async def fetch_inputs(world: World, validator: ValidatorProcess, campaign: int) -> None:
    """Fetch a campaign's policy and reference on a new node, with a validator as the only peer."""
    peer = str(validator.events("validator_started")[-1]["listen"])
    async with Host.start(world.folder / "visitor", bootstrap=[peer]) as visitor:
        policy = await fetch_policy(world.client("honest"), visitor, campaign)
        assert await asyncio.to_thread(load_reference, visitor.ipfs, policy)


def restart_with_stale_secret(validator: ValidatorProcess, data: Path, restore_secret: Callable[[], None]) -> None:
    """Simulate a crash between revealing and deleting the secret, with a restart after the round has ended."""
    validator.kill()
    restore_secret()
    # A job leaves the agenda only after its ballots are deleted, so such a crash leaves it there.
    [agenda] = data.glob("pending/*/serve.json")
    agenda.write_text(json.dumps({"1": 0}))
    validator.start()


async def test_a_campaign_is_scored_and_paid(world: World) -> None:
    world.fund(*NAMES)
    async with Host.start(world.folder / "host") as host, world.time_warp(contributors=2):
        address = str(host.address)
        honest = [world.validator(name, address) for name in NAMES[3:5]]
        copier = world.validator(NAMES[5], address, attack="copy-commitment")
        for validator in (*honest, copier):
            await validator.wait_for("staked")
        sponsor_client = world.client("sponsor")
        opened = await open_campaign(world, host)
        campaign = opened.id
        submissions = await asyncio.gather(
            *(opened.submitter(host, name).contribute(opened.data(name), wait=False) for name in NAMES[1:3])
        )

        await honest[0].wait_for("committed")
        honest[0].kill()
        data = world.folder / "validator-a" / "data"
        secrets = SecretStore(data / "secrets")
        ((key, secret),) = secrets.pending("ballot-").items()
        honest[0].start()

        assert (await copier.wait_for("reveal_refused"))["error"] == "BallotMismatch"
        history = sponsor_client.history
        await wait_for_event(history, lambda h: h.find(BallotRevealed)[1:], "the reveals", 300)
        skip_time(sponsor_client, WINDOW)
        await honest[0].wait_for("round_settled")
        await asyncio.to_thread(history.refresh)
        result = final_result(history, campaign)
        assert result is not None
        document = await asyncio.to_thread(host.ipfs.get_node, Cid.parse(result.evidence_cid))
        report = verify_report(document, result.root, result.total)
        scores = {entry.id: [bool(b) for b in entry.buckets] for entry in report.submissions}
        assert sum(scores[submissions[0]]) >= 0.9 * 120
        assert sum(scores[submissions[1]]) <= 0.05 * 40
        paid = await claim_job(world.client("honest"), host.ipfs, campaign)
        assert paid == report.of(submissions[0]).amount >= 0.85 * 120 * opened.policy.price_wei

        fees = {event.account: event.amount for event in history.find(FeePaid)}
        share = OFFER.validator_fee // 3
        assert [fees.get(world.client(name).address) for name in NAMES[3:]] == [share, share, None]
        assert len(honest[0].events("scored")) == 1, "the committed vote is not recomputed after the crash"
        await eventually(lambda: not secrets.pending("ballot-"), "the deletion of the ballot")
        await asyncio.to_thread(restart_with_stale_secret, honest[0], data, lambda: secrets.put(key, secret))
        await eventually(lambda: not secrets.pending("ballot-"), "the deletion of the stale ballot", monitor=honest[0])
        assert (await verify(Services.create(host, sponsor_client, quiet), campaign)).opinion is Opinion.HOLDS
    # The sponsor and contributors are offline, so the validators must serve the data.
    await fetch_inputs(world, honest[0], campaign)
    assert [validator.stop() for validator in honest] == [130, 130]
    await asyncio.to_thread(assert_projection_matches_contracts, sponsor_client)
