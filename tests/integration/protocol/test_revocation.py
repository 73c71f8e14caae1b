"""Forgetting a submission deletes its data and no other's."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from hydra_node.campaigns.contributing.submit import Submitter, forget_submission
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.p2p.host import Host
from tests.support.chain.committee import form_committee
from tests.support.validator.campaigns import open_campaign
from tests.support.validator.validators import World, eventually, running_world

pytestmark = pytest.mark.slow


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    yield from running_world(tmp_path, block_time=0)


async def test_other_submissions_keep_their_data(world: World) -> None:
    world.fund("sponsor", "contributor")
    client = world.client("contributor")
    secrets, events = SecretStore(world.folder / "secrets"), []
    async with Host.start(world.folder / "node") as host:
        campaign = await open_campaign(world, host)
    form_committee(world.client("sponsor"), campaign.id)

    async def commit(name: str) -> dict:
        events.clear()
        async with Host.start(host.directory) as node:
            submitter = Submitter(node, client, secrets, campaign.id, lambda event: events.append(event.fields()))
            task = asyncio.create_task(submitter.contribute(campaign.data(name), wait=False))
            await eventually(lambda: len(events) == 3 or task.done(), "the reveal")
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
        return events[0]

    kept, forgotten = await commit("honest"), await commit("noise")
    forget_submission(client, host.directory, secrets, forgotten["submission"])
    assert [host.store.has(Cid.parse(each["cid"])) for each in (kept, forgotten)] == [True, False]
