"""A run that overfits gives its sponsor the best step, and by default ends there, with every certified step paid."""

import asyncio
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from examples.demo import facts
from examples.demo.cluster import SPONSOR, Cluster, Node
from hydra_node import Client, Config, HydraError, JobRequest, TrainingOptions, events
from hydra_node.chain.contracts.actions import stake
from hydra_node.chain.enums import Role
from hydra_node.jobs.checkpoints.folder import RunFolder
from hydra_node.protocol.jobs.certified_head import certified_head_of
from hydra_node.runner import local_training
from tests.support.commands import PASSWORD, Command, client_of, started, until
from tests.support.validator.validators import eventually


def write_noisy(path: Path, noise: float = 1.0) -> Path:
    """Write 200 arrays whose labels are partly noise, which a network memorizes in a few dozen steps."""
    random = np.random.default_rng(0)
    labels = np.arange(200) % 2
    inputs = noise * random.normal(size=(200, 24)) + np.eye(24)[labels]
    np.savez(path, x=inputs.astype(np.float32), y=labels)
    return path


def test_a_local_run_exports_its_best_step_also_after_a_crash(tmp_path: Path, monkeypatch):
    seen = []
    client = Client(Config(home=tmp_path / "home"), on_event=seen.append)
    training = TrainingOptions(steps=100, validation_split=0.5)
    request = JobRequest(model="mlp", data=write_noisy(tmp_path / "rows.npz"), training=training)
    exported = client.train_locally(request, tmp_path / "out")
    points = [each for each in seen if isinstance(each, events.Validated)]
    assert 0 < exported.step < points[-1].step < 100
    assert exported.metrics["after"]["accuracy"] == max(each.metrics["accuracy"] for each in points)
    assert f"**{exported.step} (this model)**" in (tmp_path / "out" / "README.md").read_text()

    take_step = local_training.take_step

    def crash(model, samples, state):
        if state.step == exported.step + 15:
            raise MemoryError
        return take_step(model, samples, state)

    with monkeypatch.context() as patch, pytest.raises(MemoryError):
        patch.setattr(local_training, "take_step", crash)
        client.train_locally(request, tmp_path / "resumed")
    assert client.train_locally(request, tmp_path / "resumed").cid == exported.cid


@pytest.mark.slow
@pytest.mark.timeout(900)
async def test_a_paid_job_that_overfits_stops_pays_and_exports_its_best_step(tmp_path: Path):
    steps = 1500
    card = tmp_path / "out" / "README.md"
    data = write_noisy(tmp_path / "rows.npz")
    async with Cluster.start(tmp_path, [Node("ann"), Node("bob")], [Node("validator")]) as cluster:
        options = (f"--steps={steps}", f"--out={card.parent}")
        model = ("--model=mlp", f"--data={data}", "--batch=16", "--reward=100")
        await cluster.open_job(*model, *options, label_kind="number", lr=3e-4, validation_split=0.5, window=600)
        exported = await cluster.event(SPONSOR, "model")
        chain = cluster.client
        job = chain.escrow.job(1)
        assert job.canceled_at and not job.ended_at and job.work_end == job.canceled_at + job.notice_seconds
        assert "refunded: soon after" in cluster[SPONSOR].last("canceled")["message"]
        assert not exported["is_final"] and "not final" in card.read_text()
        latest = cluster[SPONSOR].last("validated")
        assert 0 < exported["step"] < latest["step"]
        assert exported["metrics"]["after"]["loss"] < latest["metrics"]["loss"]
        assert cluster[SPONSOR].last("progress")["loss"] < exported["metrics"]["after"]["loss"]

        for name in ("ann", "bob"):
            await cluster.event(name, "awaiting_settlement")
        chain.rpc.request("evm_increaseTime", job.notice_seconds)
        await cluster.event(SPONSOR, "job_settled")
        await cluster.exits(SPONSOR, "ann", "bob")
        assert "not final" not in card.read_text()

        chain.history.refresh()
        sources = facts.Sources(chain, cluster.ipfs, {})
        certified = (await asyncio.to_thread(facts.step_records, sources, 1)).values()
        assert len(certified) == certified_head_of(chain.history, 1).step < steps
        owed = sum(sum(step.samples) for step in certified) * chain.training.terms(1).rate_per_sample
        assert sum(sources.paid(cluster.addresses[name]) for name in ("ann", "bob")) == owed
        assert cluster[SPONSOR].last("refunded")["amount_wei"] >= job.reward - job.validator_fee - owed > 0
        kept = [int(file.name.split("-")[1]) for file in (tmp_path / SPONSOR / "checkpoints").rglob("state-*")]
        assert max(kept) <= len(certified)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_background_node_stops_a_job_whose_checkpoints_can_be_exported(home: Path, hydra: Command, tmp_path):
    for name in ("vera", "tom"):
        assert hydra("wallet", "new", name).returncode == 0
        assert hydra("devnet", "fund", name).returncode == 0
    stake(client_of(home, "vera"), Role.VALIDATOR, 600 * 10**18)
    sponsor = Client(Config(home=home, wallet="me"), password=PASSWORD)
    training = TrainingOptions(steps=2000, validation_split=0.5, min_trainers=1)
    data = write_noisy(tmp_path / "two.npz", noise=0.1)
    request = JobRequest(model="mlp", data=data, training=training, reward=50, early_stopping=False)
    with started(home, "run", "--wallet", "vera", module="hydra_validator"):
        job = sponsor.create_job(request)
        with pytest.raises(HydraError, match="no certified model yet"):
            job.export(tmp_path / "none")
        with started(home, "stake-and-train", "--wallet", "tom", "--stake", "300") as trainer:
            while len(job.curve().points) < 2:
                until(trainer.stdout, "step")
        assert sponsor.create_job(replace(request, early_stopping=True)) == job
        folder = RunFolder.of_job(home, sponsor.session.reader, job.number)
        curve = job.curve()
        worse = [replace(curve.points[-1], step=step, checkpoint="", loss=9.0) for step in (1000, 1200, 1400)]
        folder.save_curve(replace(curve, points=(*curve.points, *worse)))
        asyncio.run(eventually(lambda: sponsor.session.reader.escrow.job(job.number).canceled_at, "the cancellation"))

    point = job.curve().points[1]
    exported = job.export(tmp_path / "early", step=point.step)
    assert exported.cid == point.checkpoint and not exported.is_final and point.accuracy > 0.9
    with pytest.raises(HydraError, match="no checkpoint of step 1;"):
        job.export(tmp_path / "never", step=1)
