"""Trainers fetch the samples of a large dataset as they go, and lose nothing if those are withheld."""

from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from hydra_node.compute.data.sampler import Sampler
from hydra_node.datasets import sharded
from hydra_node.datasets.columns import Column
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.p2p.errors import BlockUnavailableError
from hydra_node.p2p.exchange import blocks
from hydra_node.p2p.host import KEY_FILE, Host
from hydra_node.p2p.identity import Identity, PeerId
from hydra_node.p2p.transport.frames import Message
from hydra_node.trainer.session import has_pinned_dataset
from tests.attacks.accounts import close_accounts
from tests.support.validator.audited_job import RATE, AuditedJob, Seat, audited_job
from tests.support.validator.validators import World, running_world

pytestmark = pytest.mark.slow

ROWS, SHAPE = 500, (10_500,)  # 42 kB each, like a clip of speech
STEPS, BATCH = 8, 12


@dataclass
class Providers:
    """What all peers do with requests for blocks. `refuses` takes the asking peer and the block."""

    asked: set[tuple[PeerId, Cid]] = field(default_factory=set)
    refuses: Callable[[PeerId, Cid], bool] = lambda _peer, _cid: False


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    yield from running_world(tmp_path, block_time=0, grace_seconds=900)


@pytest.fixture
def providers(monkeypatch: pytest.MonkeyPatch) -> Providers:
    found = Providers()
    serve = blocks.BlockExchange._serve

    async def serving(exchange: blocks.BlockExchange, peer: PeerId, message: Message) -> Message:
        cid = Cid.from_bytes(message.body)
        found.asked.add((peer, cid))
        if found.refuses(peer, cid):
            raise BlockUnavailableError(f"block {cid} is not here")
        return await serve(exchange, peer, message)

    monkeypatch.setattr(blocks.BlockExchange, "_serve", serving)
    return found


def publish_clips(host: Host) -> str:
    columns = [Column("X", "array", shape=SHAPE, dtype="float32"), Column("y", "category", "label", names=("a", "b"))]
    clips = np.random.default_rng(0).standard_normal((ROWS, *SHAPE), np.float32)
    rows = ({"X": clip, "y": number % 2} for number, clip in enumerate(clips))
    return str(sharded.write(host.ipfs, columns, rows, license_name="MIT"))


def clips_job(world: World, *trainers: str, batch: int = BATCH) -> AbstractAsyncContextManager[AuditedJob]:
    spec: dict[str, Any] = {"steps": STEPS, "global_batch": batch, "min_trainers": len(trainers), "validation_split": 0}
    return audited_job(world, {"val": Seat()}, *trainers, dataset=publish_clips, shape=SHAPE, classes=2, **spec)


def shards_of(job: AuditedJob) -> list[Cid]:
    """Return the shards of the job's dataset, in the order of their rows."""
    return [cid for cid in job.host.store.walk(Cid.parse(job.job.spec.dataset)) if cid.codec is Multicodec.RAW]


def peer_of(job: AuditedJob, name: str) -> PeerId:
    return Identity.load_or_create(job.agents[name].folder / KEY_FILE).peer_id


def withhold(job: AuditedJob, providers: Providers, step: int, name: str) -> None:
    """Refuse the shards of a step to a trainer once it has tried the job out."""
    shards = shards_of(job)
    rows = Sampler(job.job.spec.seed, ROWS).indices(step * BATCH, (step + 1) * BATCH)
    withheld = {shards[row] for row in rows}

    def refuses(peer: PeerId, cid: Cid) -> bool:
        return cid in withheld and bool(job.agents[name].reported("benchmark")) and peer == peer_of(job, name)

    providers.refuses = refuses


async def test_a_trainer_is_paid_for_a_whole_job_without_holding_its_dataset(
    world: World, providers: Providers
) -> None:
    async with clips_job(world, "ann") as job:
        shards = shards_of(job)
        ann = await job.train("ann")
        await close_accounts(job)  # which replays every step

        assert ann.reported("done")[0]["claimed_wei"] == STEPS * BATCH * RATE
        fetched = {cid for peer, cid in providers.asked if peer == peer_of(job, "ann")}.intersection(shards)
        assert len(fetched) < len(shards) / 3
        assert "of samples while training" in ann.reported("fetching")[0]["text"]
        store = BlockStore(ann.folder / "store")
        assert not any(map(store.has, shards)), "the samples outlast the job"


async def test_a_trainer_downloads_the_rest_of_a_dataset_that_it_will_need_again(
    world: World, providers: Providers
) -> None:
    async with clips_job(world, "ann", "bob", batch=ROWS // 4) as job:
        shards = shards_of(job)
        ann = await job.train("ann")  # no step runs without Bob
        store = BlockStore(ann.folder / "store")
        await job.until(lambda: has_pinned_dataset(store, job.job), "the whole dataset")
        assert all(map(store.has, shards))
        assert not ann.reported("step")


async def test_a_trainer_whose_samples_are_withheld_only_misses_their_step(
    world: World, providers: Providers, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with clips_job(world, "ann", "bob") as job:
        ann = await job.train("ann")
        withhold(job, providers, 2, "ann")
        bob = await job.train("bob")
        monkeypatch.setattr(blocks, "FETCH_SECONDS", 2.0)
        await job.certified(STEPS)
        monkeypatch.undo()
        await close_accounts(job)  # nobody is slashed, and all certified work is paid

        steps = ann.reported("step")
        assert steps[2]["credited"] == steps[1]["credited"] < steps[-1]["credited"]
        assert steps[2]["loss"] is None, "it has computed a batch that was not paid"
        assert "was not found" in ann.reported("delayed")[0]["text"]
        assert len(ann.reported("launch")) == len(bob.reported("launch")) == 1, "a trainer has left the swarm"


async def test_a_step_that_nobody_has_the_samples_for_goes_on_once_they_arrive(
    world: World, providers: Providers, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with clips_job(world, "ann") as job:
        withhold(job, providers, 2, "ann")
        ann = await job.train("ann")
        monkeypatch.setattr(blocks, "FETCH_SECONDS", 2.0)
        await job.until(lambda: ann.reported("delayed"), "the notice of the missing samples")
        assert len(ann.reported("step")) == 2

        providers.refuses = lambda _peer, _cid: False
        await job.certified(STEPS)
        assert ann.reported("step")[-1]["credited"] == STEPS * BATCH
        assert len(ann.reported("launch")) == 1, "the trainer has left the swarm"
