"""Forgetting a sealed submission destroys its keys and no others."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from hydra_node.campaigns.keyring import KEYS_FOLDER, KeyRing
from hydra_node.campaigns.policy import CampaignPolicy, ItemSchema
from hydra_node.campaigns.reading import read_items
from hydra_node.campaigns.revocation import forget_submission
from hydra_node.campaigns.sponsor import Sponsor
from hydra_node.campaigns.submit import Submitter, prepare
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.datasets.items import pack
from hydra_node.host import Host
from tests.support.validator.validators import HYDRA, TERMS, World, digits_files, eventually, quiet, running_world

SCHEMA = ItemSchema(dtype="u1", shape=(8, 8), scale=16.0, classes=10)


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    yield from running_world(tmp_path, block_time=0)


async def test_other_unrevealed_submissions_keep_their_keys_and_data(world: World) -> None:
    world.fund("sponsor", "contributor")
    files, client = digits_files(world.folder), world.client("contributor")
    secrets, events = SecretStore(world.folder / "secrets"), []
    async with Host.start(world.folder / "node") as host:
        sponsor = Sponsor(host, world.client("sponsor"), quiet)
        reference = await sponsor.add(pack(SCHEMA, read_items(files["reference"], SCHEMA)))
        policy = CampaignPolicy(
            title="digits", item_schema=SCHEMA, reference=str(reference), licences=("CC0-1.0",),
            consent="I agree.", max_items=1000, sealed=True,
        )  # fmt: skip
        campaign = await sponsor.open_campaign(policy, 1000 * HYDRA, TERMS)

    async def commit(file: Path) -> dict:
        events.clear()
        async with Host.start(host.directory) as node:
            submitter = Submitter(node, client, secrets, campaign, lambda _kind, _text, fields: events.append(fields))
            task = asyncio.create_task(submitter.submit(prepare(policy, file, "CC0-1.0")))
            await eventually(lambda: events or task.done(), "the commitment")
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
        return events[0]

    kept, forgotten = await commit(files["honest"]), await commit(files["noise"])
    assert forget_submission(client, host.directory, secrets, forgotten["submission"]) == 1
    (record,) = KeyRing(SecretStore(host.directory / KEYS_FOLDER)).all()
    assert str(record.payload) == kept["cid"] and host.store.has(record.payload)
