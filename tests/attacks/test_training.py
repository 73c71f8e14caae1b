"""Attacks on training jobs, against real validators."""

import asyncio
import copy
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from hydra_node.chain.bindings.events import Accepted, ResultProposed, RoundSettled, TrainerBanned
from hydra_node.chain.enums import Review
from tests.support.chain.committee import skip_time
from tests.support.training import trainers
from tests.support.validator.audited_job import FEE, RATE, STAKE, audited_job
from tests.support.validator.validators import World, running_world

pytestmark = pytest.mark.slow


@pytest.fixture
def world(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[World]:
    yield from running_world(tmp_path, **getattr(request, "param", {}))


async def test_a_false_state_is_slashed_and_an_honest_trainer_resumes(world: World, outcome: Any) -> None:
    async with audited_job(world, {"val": ()}, "eve", "ann", audit_rate=0.02, min_trainers=1, segment_steps=8) as job:
        swarm = await job.anchor("eve", spoil=lambda _step, _peer, vector: 0 * vector)
        home = world.folder / "ann"
        command = [
            *(sys.executable, "-m", "hydra_node", "stake-and-train", "--json", "--yes", "--stake", f"{STAKE} wei"),
            *("--rpc", world.chain.rpc_url, "--deployment", str(world.folder / "deployment.json")),
            *("--keystore", str(home / "keystore"), "--wallet", "ann", "--password-file", str(home / "password")),
            *("--data-dir", str(home / "data"), "--bootstrap", str(job.host.address)),
        ]
        ann = await trainers.run(command, home)
        try:
            await ann.wait_for(trainers.is_("joined"))
            swarm.state.parameters += np.float32(1)
            await asyncio.to_thread(swarm.train, 8)
            await job.post(swarm)
            assert (await job.settled(2)).rollback
            assert await ann.end() == 0
        finally:
            await trainers.stop([ann])
        gain, loss = await job.profit("eve"), 96 * RATE - await job.profit("ann")
        outcome("a one-member view posts zeros under a false state digest", attacker_gain=gain, honest_loss=loss)
        assert gain == -STAKE and await job.profit("sponsor") == -96 * RATE - FEE - 2 * 10**18


@pytest.mark.smoke
async def test_dead_evidence_and_false_gradients_cost_only_their_authors(world: World, outcome: Any) -> None:
    validators = {"val": (), "other": (), "mallory": ("--stake", "150 HYDRA", "--adversary", "dead-evidence")}
    async with audited_job(world, validators, "ann", "eve") as job:
        swarm = await job.anchor("ann", "eve")
        ann, eve = swarm.peers
        swarm.spoil = lambda step, peer, vector: -vector if peer == eve and step >= 2 else vector
        await asyncio.to_thread(swarm.train, 4)
        await job.post(swarm)
        await job.settled(1)
        swarm.change_view((eve,))
        await asyncio.to_thread(swarm.train, 4)
        await job.post(swarm, [ann])
        unpaid = 72 * RATE - await job.profit("ann")
        outcome("a trainer sends false gradients", attacker_gain=await job.profit("eve"), honest_loss=unpaid)
        tickets = await job.event(Accepted, validator=world.client("mallory").address)
        share = FEE * tickets.weight // 18
        fees = await job.profit("val") + await job.profit("other")
        loss = unpaid + max(0, FEE - share - fees - 10)  # each payment is rounded down
        gain = await job.profit("mallory") - share
        outcome("a copied attestation with a dead evidence CID", attacker_gain=gain, honest_loss=loss)


@pytest.mark.parametrize("world", [{"appeal_seconds": 900, "grace_seconds": 900}], indirect=True)
async def test_an_appeal_clears_and_pays_a_falsely_accused_trainer(world: World, outcome: Any) -> None:
    validators = {"liar": ("--adversary", "false-result")}
    async with audited_job(world, validators, "ann", "juror", min_trainers=1, segment_steps=8) as job:
        juror = world.validator("juror", str(job.host.address), "--stake", "700 HYDRA")
        swarm, _ = await asyncio.gather(job.anchor("ann"), juror.wait_for("staked"))
        await asyncio.to_thread(swarm.train, 8)
        await job.post(swarm)
        assert (await job.event(ResultProposed)).result.penalties == [int(world.client("ann").address, 16)]
        await juror.wait_for("appealed")
        assert (await job.event(RoundSettled)).review == Review.FAULTED
        gain, loss = await job.profit("liar") - FEE, 96 * RATE - await job.profit("ann")
        outcome("a captured committee accuses a trainer and pays itself", attacker_gain=gain, honest_loss=loss)
        assert loss == 0 and gain < -FEE and await job.profit("juror") > 0
        assert (await job.settled(1)).model and not job.sponsor.history.find(TrainerBanned)


@pytest.mark.parametrize("world", [{"appeal_seconds": 900}], indirect=True)
async def test_a_majority_cannot_take_attested_work_by_copying_it(world: World, outcome: Any) -> None:
    async with audited_job(world, {"val": ()}, "ann", "eve", "sybil", segment_steps=2) as job:
        swarm = await job.anchor("ann", "eve", "sybil")
        ann, *coalition = swarm.peers
        await asyncio.to_thread(swarm.train, 2)
        await job.post(swarm)
        await job.event(ResultProposed)  # no other round can open during its appeal period
        rival = copy.copy(swarm)
        rival.state, rival.views, rival.entries = copy.deepcopy(swarm.state), swarm.views[:], {p: [] for p in coalition}
        await asyncio.to_thread(swarm.train, 6)
        await job.post(swarm, [ann])
        await job.attested(ann)
        rival.identities, rival.attempt = swarm.identities[1:], 1
        rival.here = rival.identities
        rival.change_view(())
        await asyncio.to_thread(rival.train, 6)
        await job.post(rival)
        await asyncio.to_thread(skip_time, job.sponsor, 900)
        await job.settled(1)
        await asyncio.to_thread(skip_time, job.sponsor, 7 * 86_400)
        await job.event(ResultProposed, round=2)
        await asyncio.to_thread(skip_time, job.sponsor, 900)
        gain = await job.profit("eve") + await job.profit("sybil") - 64 * RATE
        loss = 32 * RATE - await job.profit("ann")
        outcome("a majority signs a trainer's gradients on a rival branch", attacker_gain=gain, honest_loss=loss)
