"""Invitations, from the sponsor's call to the validators' one result."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from hydra_node import CampaignRequest, Client, Config, HydraError, ReadOptions, events
from hydra_node.chain.bindings.events import BallotRevealed, Committed
from hydra_node.daemon import background
from hydra_node.p2p.host import Host
from hydra_node.protocol.campaigns.documents import download_scores
from hydra_node.protocol.campaigns.policy import FEE_ITEMS
from hydra_node.protocol.campaigns.scores import Standing
from tests.support.commands import save
from tests.support.validator.validators import HYDRA, PASSWORD, WINDOW, World, eventually, running_world

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
PEOPLE = ("sponsor", "stranger", "partner", "latecomer")
VALIDATORS = ("validator-a", "validator-b")


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    yield from running_world(tmp_path, grace_seconds=WINDOW)
    background.stop(tmp_path / "sponsor" / "data")


def client_of(world: World, name: str, peer: Host, heard: list[events.Event]) -> Client:
    config = Config(
        home=world.folder / name,
        data_dir=world.folder / name / "data",
        wallet=name,
        rpc=world.chain.rpc_url,
        deployment=world.folder / "deployment.json",
        bootstrap=[str(peer.address)],
    )
    return Client(config, password=PASSWORD, on_event=heard.append)


async def test_validators_agree_on_invited_and_uninvited_lots(world: World) -> None:
    world.fund(*PEOPLE, *VALIDATORS)
    heard: list[events.Event] = []
    history = world.client("sponsor").history

    async def submit(client: Client, start: int, count: int, link: str = "") -> None:
        file = save(world.folder / f"{start}-{count}.npz", start, start + count)
        await asyncio.to_thread(client.campaign(1).submit, file, invitation=link, wait=True)

    async def committed(count: int) -> None:
        await eventually(lambda: sum(each.kind == "committed" for each in heard) == count, "the commitment", 90)

    async with Host.start(world.folder / "host") as host, world.time_warp(contributors=3):
        for validator in [world.validator(name, str(host.address)) for name in VALIDATORS]:
            await validator.wait_for("staked")
        sponsor, stranger, partner, latecomer = (client_of(world, name, host, heard) for name in PEOPLE)
        reference = save(world.folder / "reference.npz", 0, 300)
        request = CampaignRequest(
            reference=reference,
            reward=200,
            columns=ReadOptions(scale=16),
            items=190,
            max_items=60,
        )
        campaign = await asyncio.to_thread(sponsor.create_campaign, request)
        campaign.invite(partner.address, max_items=95)
        async with asyncio.TaskGroup() as group:
            group.create_task(submit(stranger, 300, 40))
            await committed(1)
            with pytest.raises(HydraError, match="covers 55 more items, not 56"):
                campaign.invite(max_items=56)
            link = campaign.invite(max_items=40).link
            with pytest.raises(HydraError, match="room for 15 more items, not for 16"):
                await submit(stranger, 600, 16)
            revoked = campaign.invite()
            campaign.revoke_invitation(revoked.key)
            with pytest.raises(HydraError, match="was revoked"):
                await submit(latecomer, 400, 40, revoked.link)
            with pytest.raises(HydraError, match="your invitation has room for 40"):
                await submit(latecomer, 400, 41, link)
            group.create_task(submit(latecomer, 400, 40, link))
            await committed(2)
            with pytest.raises(HydraError, match="used by another account"):
                await submit(partner, 500, 40, link)
            group.create_task(submit(partner, 500, 1))
        history.refresh()
        first, second = (each.ballot.result for each in history.find(BallotRevealed))
        scores = await asyncio.to_thread(download_scores, host.ipfs, first.evidence_cid)
        status = await asyncio.to_thread(campaign.status)

    assert first == second
    assert (status.items_wanted, status.items_submitted, status.items_free) == (190, 81, 15)
    assert [(each.contributor, each.room) for each in status.invitations] == [
        (partner.address, 94),
        (latecomer.address, 0),
    ]
    assert [each.fee // HYDRA for each in history.find(Committed)] == [FEE_ITEMS, 0, 0]
    told = "\n".join(map(str, heard))
    for news in ("1 HYDRA an item", "40 HYDRA is set aside", "the pay is expected within"):
        assert news in told
    assert link[-64:] not in told
    assert [each.standing for each in scores.submissions] == [
        Standing.STRANGER,
        Standing.INVITED,
        Standing.INVITED,
    ]
    uninvited, full, single = (each.amount / HYDRA for each in scores.submissions)
    assert 34 <= uninvited <= 40
    assert 34 <= full <= 40, "an invitation's amount includes its bonuses"
    assert single > 0.5
