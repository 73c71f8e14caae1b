"""On-chain audit of a job: honest work is paid exactly, a cheater is banned and the job is settled.

Training runs in-process, without sockets. Posting, auditing and settlement use real contracts and validators.
"""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

from hydra_node.campaigns.claims import claim_everything
from hydra_node.chain.enums import Role, State
from hydra_node.chain.rpc.clock import chain_time, wait_until
from hydra_node.host import Host
from hydra_node.jobs.final_checkpoint import final_checkpoint
from hydra_node.jobs.job import load, swarm_id
from hydra_node.p2p.identity import Identity
from hydra_node.training.config.spec import make
from hydra_node.training.engine.evaluate import read_checkpoint
from hydra_validator.audit.verify import verify
from tests.support.chain.projection_check import assert_projection_matches_contracts
from tests.support.validator.audited_job import FEE, RATE, open_job, post, publish_dataset, register_trainer
from tests.support.validator.training_round import Swarm, Vector
from tests.support.validator.validators import HYDRA, World, digits_files, eventually, quiet, running_world

TRAINERS = ("ann", "ben", "eve")
ADVERSARIES = {"liar": "false-verdict", "parrot": "believe-trainers"}
NAMES = ("sponsor", "validator-a", "validator-b", *TRAINERS, *ADVERSARIES)


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    yield from running_world(tmp_path)


async def test_honest_trainers_are_paid_and_the_cheat_is_banned(world: World) -> None:
    world.fund(*NAMES)
    identities = [Identity.generate() for _ in TRAINERS]
    async with Host.start(world.folder / "host") as host:
        file = digits_files(world.folder)["honest"]
        sponsor = world.client("sponsor")
        clients = [world.client(name) for name in TRAINERS]
        spec = make(
            dataset=await asyncio.to_thread(publish_dataset, host, file), shape=(8, 8), classes=10,
            model={"family": "mlp", "hidden": (8,)}, optimizer={"name": "adamw", "lr": 0.01}, global_batch=24, steps=8,
            seed=3, round_steps=4, audit_rate=1.0,
        )  # fmt: skip
        validators = [world.validator(name, str(host.address)) for name in NAMES[1:3]]
        few = ("--stake", "100 HYDRA")
        adversaries = [
            world.validator(name, str(host.address), *few, "--adversary", kind) for name, kind in ADVERSARIES.items()
        ]
        job_id = await asyncio.to_thread(open_job, sponsor, host, spec)
        await asyncio.gather(
            *(asyncio.to_thread(register_trainer, c, i, job_id) for c, i in zip(clients, identities, strict=True))
        )
        for validator in (*validators, *adversaries):
            await validator.wait_for("staked")

        cheat = str(identities[2].peer_id)
        job = await asyncio.to_thread(load, sponsor, host.ipfs, job_id)
        registry = world.deployment.address("TrainingRegistry")

        def spoil(step: int, peer: str, vector: Vector) -> Vector:
            return np.negative(vector) if peer == cheat and step >= 2 else vector

        swarm = Swarm(spec, job.samples, identities, spoil, swarm_id(world.chain.chain_id, registry, job_id))
        swarm.train(4)
        history = sponsor.history

        def settled(number: int) -> bool:
            history.refresh()
            return len(history.find("RoundSettled", jobId=job_id)) > number

        async def round_of(members: list[int], first: int, last: int) -> None:
            await asyncio.gather(
                *(
                    asyncio.to_thread(post, clients[i], host, swarm.segment(swarm.peers[i], first, last), job_id)
                    for i in members
                )
            )

        # Suspending one honest validator prevents a quorum until the adversaries have attested.
        validators[1].send(signal.SIGSTOP)
        await round_of([0, 1, 2], 0, 3)
        for adversary in adversaries:
            await adversary.wait_for("attested")
        validators[1].send(signal.SIGCONT)
        await eventually(lambda: settled(0), "the first settlement", monitor=validators[0])
        banned = history.find("TrainerBanned", jobId=job_id)
        assert [str(event.args["trainer"]) for event in banned] == [clients[2].address]
        assert sponsor.stakes.stake_of(Role.TRAINER, clients[2].address) == 60 * HYDRA
        assert not history.find("RoundSettled", jobId=job_id)[0].args["last"]

        swarm.change_view((cheat,))
        swarm.train(4)
        validators[1].kill()
        validators[1].start()
        await round_of([0], 4, 7)
        posted = await asyncio.to_thread(chain_time, sponsor.rpc)
        await wait_until(sponsor.rpc, posted + 6, 60)
        await round_of([1], 4, 7)
        await eventually(lambda: settled(1), "the settlement of all steps", monitor=validators[0])
        assert not history.find("RoundSettled", jobId=job_id)[1].args["last"], "the second one could still post"
        await eventually(lambda: settled(2), "the last settlement", monitor=validators[0])
        assert history.find("RoundSettled", jobId=job_id)[2].args["last"]
        assert sponsor.escrow.job(job_id).state == State.CHALLENGE

        again = await verify(sponsor, host.ipfs, job_id, quiet)
        assert again.holds and again.missing == 0, "the root is reproducible from public data"
        assert list(again.offences) == [cheat]

        model = await asyncio.to_thread(host.ipfs.cat, await final_checkpoint(sponsor, host.ipfs, job_id))
        assert np.array_equal(read_checkpoint(job.task, model), swarm.state.parameters), "validators serve the model"
        await validators[0].wait_for("evidence_deleted")

        paid = [(await claim_everything(client, host.ipfs)).amounts for client in clients]
        # Eight samples a step from each of three, then twelve from each of two.
        assert paid == [{job_id: RATE * (4 * 8 + 4 * 12)}] * 2 + [{}]
        fees = [(await claim_everything(world.client(name), host.ipfs)).amounts for name in NAMES[1:3]]
        assert fees == [{job_id: 3 * FEE}] * 2
        for name in ADVERSARIES:
            gains = await claim_everything(world.client(name), host.ipfs)
            assert sum(gains.amounts.values()) <= FEE, "one false verdict costs the fee of its round and of the last"
        assert [validator.stop() for validator in validators] == [130, 130]
        await asyncio.to_thread(assert_projection_matches_contracts, sponsor)
