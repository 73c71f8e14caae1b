"""Sponsors and contributors go offline once a validator holds their data."""

import asyncio
import contextlib
import json
import os
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from safetensors.numpy import load_file

from hydra_node import Config
from hydra_node.chain.bindings.events import JobEnded
from hydra_node.chain.contracts import lifecycle
from hydra_node.datasets import campaign_manifest
from hydra_node.ipfs.blockstore import tags
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.p2p.host import Host
from hydra_node.protocol.claims import claim_everything
from hydra_node.protocol.jobs import peer_discovery
from hydra_node.protocol.jobs.job_files import pin_model
from hydra_node.protocol.settlements import ResultUnavailableError
from tests.support.chain.committee import skip_time
from tests.support.commands import save
from tests.support.ipfs.server import serving
from tests.support.submissions import prepare
from tests.support.training.loading import load
from tests.support.validator.audited_job import audited_job
from tests.support.validator.campaigns import BUDGET, open_campaign
from tests.support.validator.coalition import coalition
from tests.support.validator.sponsor import Sponsor
from tests.support.validator.validators import World, eventually, quiet, running_world

pytestmark = pytest.mark.slow


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    yield from running_world(tmp_path)


@contextlib.asynccontextmanager
async def online(world: World, folder: str) -> AsyncIterator[Host]:
    """Run a node that knows only the chain."""
    async with (
        Host.start(world.folder / folder) as host,
        peer_discovery.discover_peers(host.node, world.client("sponsor")),
    ):
        yield host


def export(world: World, name: str) -> dict:
    chain = "--rpc", world.chain.rpc_url, "--deployment", str(world.folder / "deployment.json")
    files = "--data-dir", str(world.folder / "host"), "--out", str(world.folder / name)
    command = [sys.executable, "-m", "hydra_node", "job", "export", "1", *chain, *files, "--json"]
    environment = {**os.environ, "HYDRA_HOME": str(world.folder / "home")}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


async def test_a_sponsor_exports_after_the_trainers_and_then_the_validators_have_left(world: World) -> None:
    told: list[str] = []
    async with audited_job(world, {"val": ()}, "ann", "ben", steps=4) as job:
        await Sponsor(job.host, job.sponsor, lambda event: told.append(event.message)).wait_for_committee(1)
    assert "you may go offline" in told[-1] and "30 days" in told[-1]
    async with online(world, "trainers") as host:
        job = replace(job, host=host, job=await asyncio.to_thread(load, job.sponsor, host.ipfs, 1))
        async with coalition(job, "ann", "ben") as trainers:  # they never serve a checkpoint
            await trainers.train(await trainers.swarm(), 4)
            await job.certified(4)
        await job.event(JobEnded)
    kept = await world.validators[0].wait_for("model_kept")
    assert (await asyncio.to_thread(export, world, "first.safetensors"))["cid"] == kept["cid"]
    world.validators[0].kill()
    BlockStore(world.folder / "host" / "store").gc()
    assert (await asyncio.to_thread(export, world, "second"))["cid"] == kept["cid"]
    first, second = (load_file(world.folder / name) for name in ("first.safetensors", "second/model.safetensors"))
    assert first and all((second[name] == tensor).all() for name, tensor in first.items())
    store = BlockStore(world.folder / "host" / "store")
    tags.discard(store, lambda name: name == "model/1/model")
    unavailable = pytest.raises(
        ResultUnavailableError, match=r"has the certified model .* is unavailable.*keep it until"
    )
    with serving(store) as server, IpfsClient(server.api) as ipfs, unavailable:
        await pin_model(job.sponsor, ipfs, 1)


async def test_a_campaign_completes_without_its_sponsor_and_contributors(world: World) -> None:
    world.fund("sponsor", "ann", "eve", "val")
    client = world.client("sponsor")
    async with Host.start(world.folder / "host") as host:
        await world.validator("val", str(host.address)).wait_for("staked")
        campaign = await open_campaign(world, host)
        await campaign.sponsor.wait_for_committee(campaign.id)

    async def contribute(name: str, start: int) -> int:
        file = Path(save(world.folder / f"{name}.npz", start, start + 60))
        async with online(world, f"{name}/node") as own:
            submitter = campaign.submitter(own, name)
            return await submitter.contribute(prepare(await submitter.policy(), file), wait=False)

    honest, revoked = await asyncio.gather(contribute("ann", 0), contribute("eve", 60))
    world.validators[0].kill()  # what it has said that it holds must be on its disk
    world.validators[0].start()
    await asyncio.to_thread(client.settlements.cancel, campaign.id)
    job = await lifecycle.wait_for(client, campaign.id, lambda job: job if job.ended_at else None, "its end")
    await asyncio.to_thread(world.client("eve").submissions.revoke, revoked)
    skip_time(client, job.notice_seconds)
    data = world.folder / "val" / "data"
    async with online(world, "host") as host:
        cid = await Sponsor(host, client, quiet).build_dataset(campaign.id, Config(home=world.folder / "home"))
        root = await asyncio.to_thread(campaign_manifest.fetch_node, host.ipfs, cid)
        (entry,) = campaign_manifest.Manifest.from_node(root.value).entries
    assert entry.submission == honest and len(entry.accepted) > 40

    skip_time(client, (lifecycle.RETENTION_DAYS + 1) * 86_400)
    await eventually(lambda: not BlockStore(data / "store").has(entry.payload), "the deletion", 60)
    async with online(world, "ann/node") as own:
        assert 0 < (await claim_everything(world.client("ann"), own.ipfs)).amounts[campaign.id] < BUDGET
