"""MNIST under chaos: training never restarts, no sample is duplicated or lost, and all replicas end identical.

`pytest -m stress` injects 100 faults into six trainers; HYDRA_FAULTS=6 injects six into four. HYDRA_SEED sets the seed.
"""

import asyncio
import os
from pathlib import Path

import numpy as np
import pytest

from harness.single_process import accuracy, train_single
from hydra_node.allreduce.core import record as records
from hydra_node.chain.bindings.events import Certified
from hydra_node.compute.data.sampler_state import SamplerState
from hydra_node.compute.spec import AdamWSpec, TrainingSpec
from hydra_node.runner.journal import Journal
from tests.support.chain.history import wait_for_event
from tests.support.data import mnist
from tests.support.seeds import SEED
from tests.support.training.chaos import Trainer, faults
from tests.support.training.loading import load
from tests.support.training.programs import mlp_program, publish, with_spec
from tests.support.training.trainers import FIRST_TRAINER, VALIDATOR, World, is_

FAULTS = int(os.environ.get("HYDRA_FAULTS", "100"))
TRAINERS = 6 if FAULTS > 20 else 4

pytestmark = [pytest.mark.timeout(1800 + 60 * FAULTS), pytest.mark.stress]


def check_samples(spec: TrainingSpec, steps: list[records.StepRecord]) -> None:
    """Check against the sampler state that each position was trained once or explicitly skipped."""
    sampler_state = SamplerState()
    counted = np.zeros(2 * len(steps) * spec.global_batch, int)
    for record in steps:
        sampler_state = sampler_state.after(record.ranges, record.contributors, spec.global_batch)
        for peer in record.contributors:
            for start, stop in record.ranges.get(peer, ()):
                counted[start:stop] += 1
    assert counted.max() == 1, "a sample was counted twice"
    named = np.zeros_like(counted)
    for retry in sampler_state.retries:
        named[retry.start : retry.stop] += 1
    for skip in sampler_state.skipped:
        named[skip.start : skip.stop] += 1
        assert skip.reason
    assert (counted + named == (np.arange(len(counted)) < sampler_state.cursor)).all(), "a sample was lost"
    print(f"{len(steps)} steps, {sampler_state.cursor} samples, {named.sum()} of them skipped by name")


async def test_chaos_loses_no_step_or_sample(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HYDRA_HOME", str(tmp_path / "home"))
    # To debug a hang or failure, see errors.log in each trainer's folder.
    monkeypatch.setenv("HYDRA_LOG", "info")
    async with World.start(tmp_path) as world:
        images, labels = mnist()
        dataset = await asyncio.to_thread(world.add_items, images, labels, 255)
        validator = await world.validate()
        trainers = [Trainer(world, FIRST_TRAINER + number) for number in range(TRAINERS)]
        for trainer in trainers:
            await trainer.start()
        for trainer in trainers:
            await trainer.processes[0].wait_for(is_("waiting"), 300)
        await validator.wait_for(is_("staked"))
        # More steps than can finish: the test ends after the last fault.
        program = mlp_program(
            (28, 28),
            (64,),
            10,
            scale=1 / 255,
            dataset=dataset,
            seed=SEED,
            steps=100_000,
            min_trainers=TRAINERS,
            optimizer=AdamWSpec(lr=1e-3),
            validation_split=0.2,
        )
        spec = (await asyncio.to_thread(publish, world.host.ipfs, program)).spec
        job = await asyncio.to_thread(world.open_job, spec, window=7200)  # so many steps take long to audit
        await asyncio.gather(*(trainer.wait_for_step() for trainer in trainers))
        await faults(trainers, FAULTS, SEED)
        newest = max(event["step"] for trainer in trainers for event in trainer.steps())
        for trainer in trainers:
            await trainer.processes[-1].wait_for(lambda event: event["event"] == "step" and event["step"] > newest, 300)
        await wait_for_event(
            world.client(0).history,
            lambda history: [each for each in history.find(Certified) if each.certificate.step > newest],
            "a certificate after the last fault",
            300,
        )

        for trainer in trainers:
            taken = [event["step"] for event in trainer.steps()]
            assert taken == sorted(set(taken)), f"{trainer.name} did a step twice"
        digests = {(event["step"], event["digest"]) for trainer in trainers for event in trainer.steps()}
        assert len(digests) == len({step for step, _ in digests}), "members differed on the way"

        loaded = await asyncio.to_thread(load, world.client(0), world.host.ipfs, job)
        head = await asyncio.to_thread(world.head, job)
        assert head.launch == 1, "the committee restarted although a majority was always running"
        check_samples(spec, await asyncio.to_thread(world.certified_records, job))
        await world.stop()

        journal = Journal(next((world.folder / f"validator-{VALIDATOR}").rglob("journal")))
        head = await asyncio.to_thread(world.head, job)
        state = await asyncio.to_thread(journal.rebuild, loaded.program, head.step, head.state)
        assert state is not None
        as_long = with_spec(loaded.program, steps=head.step)
        alone = await asyncio.to_thread(train_single, as_long, loaded.samples, loaded.validation)
        together = await asyncio.to_thread(accuracy, loaded.program, state.parameters, loaded.validation)
        print(f"accuracy after {head.step} steps {together:.4f}, in one process {alone.test_accuracy:.4f}")
        assert abs(together - alone.test_accuracy) <= 0.02
