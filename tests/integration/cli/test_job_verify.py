"""`hydra-node job verify`, against jobs that real trainers and a real validator have run."""

import asyncio
import signal
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from examples.demo.cluster import NODE, SPONSOR, Cluster, Node
from examples.demo.data import digits_scenario
from examples.demo.supervision import Participant
from hydra_node.chain.bindings.events import Accused, AccuserRewarded
from hydra_node.chain.enums import Role
from hydra_node.compute.engine.state import TrainState
from hydra_node.protocol.jobs.certified_head import certified_head_of
from hydra_node.protocol.jobs.segments import InvalidEvidenceError, InvalidStepError
from hydra_node.runner import verification
from hydra_node.runner.checkpoints import KeptCheckpoints
from hydra_node.runner.sandbox import JobSandbox
from hydra_node.runner.verification import CertifiedJob

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

HYDRA = 10**18
STEPS = 120
FIRST_FALSE_STEP = 45
OTHER_INSTRUCTION_SET = {"NUMBA_CPU_NAME": "generic"}


async def open_job(cluster: Cluster, *options: str, **keys: Any) -> None:
    data = cluster.folder / "digits.npz"
    digits_scenario(1).reference.save(data)
    model = ("--model=mlp", f"--data={data}", "--scale=16", "--batch=64")
    await cluster.open_job(*model, "--reward=100 HYDRA", *options, validation_split=0, **keys)


async def start_verifier(cluster: Cluster, node: Node, *options: str) -> Participant:
    cluster.may_fail.add(node.name)
    await cluster.spawn(node, NODE, "job", "verify", "1", *options)
    return cluster[node.name]


async def run_verifier(cluster: Cluster, node: Node, *options: str, status: int = 0) -> Participant:
    verifier = await start_verifier(cluster, node, *options)
    await cluster.exits(node.name)
    assert verifier.process.returncode == status, verifier.child.failure("its verdict")
    return verifier


async def wait_for_head(cluster: Cluster, steps: int) -> None:
    await cluster.until(lambda: (cluster["validator"].last("certified") or {}).get("steps", 0) >= steps, "the head")


async def test_a_stranger_reproduces_a_job_of_unequal_trainers_with_a_kill(tmp_path: Path) -> None:
    trainers = [Node("fast"), Node("slow", ("--cpu-limit", "0.1")), Node("killed")]
    async with Cluster.start(tmp_path, trainers, [Node("validator")]) as cluster:
        await open_job(cluster, f"--steps={STEPS}", "--min-trainers=3")
        await wait_for_head(cluster, 20)
        cluster.may_fail.add("killed")
        cluster["killed"].send_signal(signal.SIGKILL)
        await cluster.event(SPONSOR, "job_settled")

        # The stranger has no wallet. It is killed too, and resumes.
        stranger = Node("stranger", env=OTHER_INSTRUCTION_SET)
        first_run = await start_verifier(cluster, stranger)
        await cluster.until(lambda: first_run.last("progress") or not first_run.running, "the first step")
        first_run.send_signal(signal.SIGKILL)
        await cluster.exits("stranger")
        assert first_run.last("verifying")["source"] == "initial"
        second_run = await run_verifier(cluster, stranger)
        assert second_run.last("verifying")["source"] == "saved"

        cluster.client.history.refresh()
        verdict = second_run.last("verified")
        assert verdict["stop"] == STEPS
        assert verdict["state"] == certified_head_of(cluster.client.history, 1).state.hex()
        assert verdict["model"] == cluster[SPONSOR].last("model_pinned")["cid"]

        with JobSandbox() as sandbox:
            await check_that_a_lying_committee_is_noticed(cluster, sandbox, verdict["model"])


async def check_that_a_lying_committee_is_noticed(cluster: Cluster, sandbox: JobSandbox, model: str) -> None:
    certified = await asyncio.to_thread(CertifiedJob.load, cluster.client, cluster.ipfs, 1, sandbox)
    program = certified.model.program
    with pytest.raises(InvalidEvidenceError, match="does not hold the parameters"):
        verification.check_model(certified, model, TrainState.initial(program))

    first, *later = certified.head.certifications
    forged = first._replace(certificate=replace(first.certificate, state=bytes(32)))
    lying = replace(certified, head=replace(certified.head, certifications=(forged, *later)))
    state, saved = TrainState.initial(program), KeptCheckpoints(cluster.folder / "saved")
    with pytest.raises(InvalidStepError, match="does not follow"):
        await verification.StretchReplay(lying, verification.plan_stretches(lying, state, STEPS, saved), saved).run()


async def test_a_certified_false_step_is_found_and_accused(tmp_path: Path) -> None:
    trainers = [Node("ann"), Node("eve", attack=f"bit-flip@{FIRST_FALSE_STEP}")]
    async with Cluster.start(tmp_path, trainers, [Node("validator")], others=["accuser"]) as cluster:
        await open_job(cluster, "--steps=100000", audit_rate=0)
        await wait_for_head(cluster, FIRST_FALSE_STEP + 1)
        for trainer in trainers:  # so that the job stays open
            await cluster[trainer.name].stop()
            cluster.may_fail.add(trainer.name)
        eve = cluster.addresses["eve"]

        whole = await run_verifier(cluster, Node("accuser"), status=1)
        cluster.client.history.refresh()
        assert whole.last("false_step")["step"] == FIRST_FALSE_STEP
        assert whole.last("false_step")["culprits"] == {eve: "signed a false gradient"}
        assert not cluster.client.history.find(Accused)

        offered = whole.last("may_accuse")["command"].split()[4:]
        accuser = await start_verifier(cluster, Node("accuser"), *offered, "--yes")
        await cluster.until(lambda: cluster["validator"].last("judged") or not accuser.running, "the replay")
        assert accuser.last("accused"), accuser.child.failure("it accused")
        await cluster[SPONSOR].stop()
        await cluster.command("job", "cancel", "1", "--yes")
        cluster.client.rpc.request("evm_increaseTime", cluster.client.escrow.job(1).notice_seconds)
        await cluster.exits("accuser")
        assert accuser.last("judged")["outcome"] == "upheld"

        cluster.client.history.refresh()
        [reward] = cluster.client.history.find(AccuserRewarded, accuser=cluster.addresses["accuser"])
        assert reward.amount == 25 * HYDRA
        await cluster.spawn(Node("accuser"), NODE, "unstake", "25 HYDRA")
        await cluster.exits("accuser")
        assert cluster.client.stakes.account_of(Role.TRAINER, cluster.addresses["accuser"]).unbonding == 25 * HYDRA

        await cluster.command("job", "export", "1", "--out", str(tmp_path / "model"))
        assert f"after their certification: {FIRST_FALSE_STEP}." in (tmp_path / "model" / "README.md").read_text()
