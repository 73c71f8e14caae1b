"""Two colluding validators settle a false root, a trainer disputes it, and an honest juror overturns it."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from hydra_node.chain.enums import Role
from hydra_node.host import Host
from hydra_node.jobs.job import load, swarm_id
from hydra_node.p2p.identity import Identity
from hydra_node.storage.ipld.cid import Cid
from hydra_node.training.config.spec import make
from tests.support.validator.audited_job import open_job, post, publish_dataset, register_trainer
from tests.support.validator.training_round import Swarm
from tests.support.validator.validators import HYDRA, World, digits_files, eventually, running_world

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
ADVERSARIES = {"liar": "false-verdict", "yes-man": "sign-anything"}
STAKE = 50 * HYDRA


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    yield from running_world(tmp_path, thaw_seconds=600, activation_seconds=200, dispute_seconds=40)


async def appeal(world: World, who: str, bootstrap: str, job_id: int) -> int:
    """Run `hydra-validator verify --dispute` and return its exit status."""
    home = world.folder / who
    options = {
        "--wallet": who, "--keystore": str(home / "keystore"), "--password-file": str(home / "password"),
        "--rpc": world.chain.rpc_url, "--deployment": str(world.folder / "deployment.json"), "--bootstrap": bootstrap,
    }  # fmt: skip
    words = [word for pair in options.items() for word in pair]
    command = [sys.executable, "-m", "hydra_validator", "verify", str(job_id), "--dispute", "--yes", "--json", *words]
    environment = {**os.environ, "HYDRA_HOME": str(home / "home")}
    with (home / "appeal.txt").open("wb") as out:
        process = await asyncio.create_subprocess_exec(*command, env=environment, stdout=out, stderr=out)
        return await process.wait()


async def test_false_verdicts_are_unprofitable(world: World) -> None:
    world.fund("sponsor", "ann", "honest", *ADVERSARIES)
    async with Host.start(world.folder / "host") as host:
        bootstrap, sponsor, ann = str(host.address), world.client("sponsor"), world.client("ann")
        spec = make(
            dataset=await asyncio.to_thread(publish_dataset, host, digits_files(world.folder)["honest"]), shape=(8, 8),
            classes=10, model={"family": "mlp", "hidden": (8,)}, optimizer={"name": "adamw", "lr": 0.01},
            global_batch=24, steps=4, seed=3, round_steps=4, audit_rate=1.0,
        )  # fmt: skip
        adversaries = [
            world.validator(name, bootstrap, "--stake", f"{STAKE} wei", "--adversary", kind)
            for name, kind in ADVERSARIES.items()
        ]
        job_id = await asyncio.to_thread(open_job, sponsor, host, spec)
        identity = Identity.generate()
        await asyncio.to_thread(register_trainer, ann, identity, job_id)
        for adversary in adversaries:
            await adversary.wait_for("staked")
        job = await asyncio.to_thread(load, sponsor, host.ipfs, job_id)
        name = swarm_id(world.chain.chain_id, world.deployment.address("TrainingRegistry"), job_id)
        swarm = Swarm(spec, job.samples, [identity], swarm=name)
        swarm.train(4)
        await asyncio.to_thread(post, ann, host, swarm.segment(swarm.peers[0]), job_id)
        history = sponsor.history

        def happened(event: str, times: int = 1) -> bool:
            history.refresh()
            return len(history.find(event, jobId=job_id)) >= times

        await eventually(lambda: happened("RoundSettled"), "the false settlement", monitor=adversaries[0])
        promised = sponsor.rewards.current(job_id)
        assert promised.total > 0
        for adversary in adversaries:
            adversary.stop()

        honest = world.validator("honest", bootstrap)
        await honest.wait_for("staked")
        assert await appeal(world, "ann", bootstrap, job_id) == 1, (world.folder / "ann" / "appeal.txt").read_text()
        await eventually(lambda: happened("RoundReopened"), "the verdict", monitor=honest)
        assert history.find("RoundReopened", jobId=job_id)[0].args["wrong"]
        await eventually(lambda: happened("RoundSettled", 2), "the true settlement", monitor=honest)

        event = history.find("RoundSettled", jobId=job_id)[1]
        document = await asyncio.to_thread(host.ipfs.get_node, Cid.parse(str(event.args["evidenceCid"])))
        assert [leaf["account"] for leaf in document["leaves"]] == [ann.address.lower()], "adversaries earn no fee"
        for who in ADVERSARIES:
            wallet = world.client(who).address
            assert sponsor.stakes.stake_of(Role.VALIDATOR, wallet) == STAKE * 9 // 10, "slashed for not voting"
