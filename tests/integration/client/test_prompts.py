"""Prompts, from the sponsor's file through contributors' sheets to the dataset."""

import asyncio
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pyarrow.parquet as pq
import pytest

from hydra_node import CampaignRequest, Client, Config, HydraError
from hydra_node.daemon import background
from hydra_node.p2p.host import Host
from tests.support.sheets import read_rows, write_rows
from tests.support.validator.validators import PASSWORD, WINDOW, World, running_world

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
PEOPLE = ("sponsor", "ana", "ben", "stranger")
VALIDATORS = ("validator-a", "validator-b")
SIZES = set(range(10, 18))


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    yield from running_world(tmp_path, grace_seconds=WINDOW)
    for name in PEOPLE:
        background.stop(tmp_path / name / "data")


def client_of(world: World, name: str, peer: Host) -> Client:
    config = Config(
        home=world.folder / name,
        data_dir=world.folder / name / "data",
        wallet=name,
        rpc=world.chain.rpc_url,
        deployment=world.folder / "deployment.json",
        bootstrap=[str(peer.address)],
    )
    return Client(config, password=PASSWORD)


async def test_two_people_share_the_prompts_and_their_equal_labels_stay(world: World) -> None:
    world.fund(*PEOPLE, *VALIDATORS)
    reference = write_rows(world.folder / "reference.csv", [{"size": 1, "label": "small"}, {"size": 9, "label": "big"}])
    posted = write_rows(world.folder / "prompts.csv", [{"size": size} for size in SIZES])

    async def fill_in(client: Client, folder: str, count: int) -> set[int]:
        sheet = await asyncio.to_thread(client.campaign(1).prompts, world.folder / folder, count=count)
        rows = read_rows(sheet)
        write_rows(sheet, [row | {"label": "big"} for row in rows])
        return {int(row["size"]) for row in rows}

    async with Host.start(world.folder / "host") as host, world.time_warp(contributors=2):
        for validator in [world.validator(name, str(host.address)) for name in VALIDATORS]:
            await validator.wait_for("staked")
        sponsor, ana, ben, stranger = (client_of(world, name, host) for name in PEOPLE)
        request = CampaignRequest(reference=reference, prompts=posted, reward=200)
        campaign = await asyncio.to_thread(sponsor.create_campaign, request)
        for invited in (ana, ben):
            campaign.invite(invited.address, max_items=50)
        with pytest.raises(HydraError, match="invitation only"):
            await fill_in(stranger, "refused", 4)
        answered = await fill_in(ana, "first", 4)
        assert await fill_in(ben, "at once", 4) == SIZES - answered
        with pytest.raises(HydraError, match="may hold your answers"):
            await fill_in(ana, "first", 4)

        await asyncio.to_thread(ana.campaign(1).submit, world.folder / "first")
        assert await fill_in(ana, "second", 8) == SIZES - answered
        assert await fill_in(ben, "what is left", 4) == SIZES - answered
        await fill_in(ben, "all", 8)
        await asyncio.to_thread(ben.campaign(1).submit, world.folder / "all")
        await asyncio.to_thread(campaign.export, world.folder / "out")

    exported = pq.read_table(world.folder / "out" / "train.parquet")["size"].to_pylist()
    assert Counter(exported) == Counter([1, 9, *SIZES, *answered])
