"""Multi-process training is bitwise reproducible, and local batch sizes follow throughput."""

import asyncio
import contextlib
import json
import signal
import sys
from collections import defaultdict
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from hydra_node.allreduce.core import record as records
from hydra_node.compute.data.sampler import Sampler
from hydra_node.compute.data.samples import Samples
from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.engine.state import TrainState
from hydra_node.compute.optim.optimizers import Vector
from hydra_node.compute.spec import TrainingSpec
from hydra_node.p2p.host import Host
from hydra_node.runner.journal import Journal, step_file
from tests.support.allreduce.mean import weighted_mean
from tests.support.paths import ROOT
from tests.support.training.digits import digits_samples, digits_spec
from tests.support.training.programs import digits_program, write_folder
from tests.support.training.trainers import TrainerProcess, at, is_, launch, stop

pytestmark = pytest.mark.slow

PROGRAM = ROOT / "tests" / "support" / "training" / "training_process.py"
COUNT = 400
SPEC = digits_spec(seed=8, steps=40, global_batch=90)


@contextlib.asynccontextmanager
async def swarm(folder: Path, spec: TrainingSpec, *members: dict[str, Any]) -> AsyncIterator[list[TrainerProcess]]:
    """Start one process per member."""
    program = write_folder(digits_program(), folder / "program")
    async with Host.start(folder / "first") as host:
        processes = []
        try:
            for index, more in enumerate(members):
                own = folder / f"member-{index}"
                own.mkdir()
                options = {
                    "spec": spec.canonical_bytes().decode(),
                    "program": str(program),
                    "count": COUNT,
                    "swarm": "test",
                    "folder": str(own),
                    "bootstrap": [str(host.address)],
                    "members": len(members),
                    **more,
                }
                (own / "options.json").write_text(json.dumps(options))
                processes.append(await launch(PROGRAM, own))
            yield processes
        finally:
            await stop(processes)


def replay_in_one_process(spec: TrainingSpec, journal: Path, samples: Samples) -> Vector:
    """Recompute all journaled local batches in one process, in the same order, and return the parameters."""
    model = FlatModel.of(digits_program(**spec.to_dict()))
    state = TrainState.start(spec, model)
    sampler = Sampler(spec.seed, len(samples))
    for step in range(spec.steps):
        record = Journal(journal).entry(step_file(step)).record
        assert isinstance(record, records.StepRecord)
        local_batches = [samples.draw(sampler, record.ranges[peer]) for peer in record.contributors]
        model.load(state.parameters)
        parts = [model.gradient(local_batch).vector for local_batch in local_batches]
        mean = weighted_mean(parts, record.samples, record.clip_factors)
        state.apply(mean, state.sampler_state.after(record.ranges, record.contributors, spec.global_batch))
    assert state.step == spec.steps
    return state.parameters


@pytest.mark.parametrize("steps", [40, pytest.param(200, marks=pytest.mark.slow)])
async def test_three_processes_match_a_single_process_bitwise(tmp_path: Path, steps: int) -> None:
    spec = SPEC.replace(steps=steps)
    # A gradient takes a few milliseconds, and the limit must stretch it beyond the scheduling noise of a busy machine.
    async with swarm(tmp_path, spec, {}, {}, {"cpu_limit": 0.005}) as processes:
        ends = [await process.wait_for(is_("trained")) for process in processes]
        for process in processes:
            assert await process.end() == 0
    assert len({end["parameters"] for end in ends}) == 1
    assert len({end["digest"] for end in ends}) == 1
    assert ends[0]["counted"] == [[0, spec.steps * spec.global_batch]]

    samples = digits_samples(0, COUNT)
    together = np.frombuffer((tmp_path / "member-0" / "parameters.f4").read_bytes(), np.float32)
    assert (together == replay_in_one_process(spec, tmp_path / "member-0" / "journal", samples)).all()

    # Compare with the fastest member: system load may slow one of the others as much as the limit slows the third.
    credited = ends[0]["credited"]
    slow, fastest = credited[ends[2]["me"]], max(credited[end["me"]] for end in ends[:2])
    assert slow < 0.5 * fastest, "the throttled machine did not get less"


async def test_equal_trainers_earn_equally_after_a_restart_under_load(tmp_path: Path) -> None:
    spec = SPEC.replace(steps=100, global_batch=32)
    load = await asyncio.create_subprocess_exec(sys.executable, "-I", "-c", "while True: pass")
    try:
        async with swarm(tmp_path, spec, {}, {}, {}) as processes:
            *survivors, killed = processes
            await killed.wait_for(at(10))
            await stop([killed])
            # The job would end before the new process has started, so the others are paused meanwhile.
            await survivors[0].wait_for(lambda event: event.get("peers") == 2)
            for survivor in survivors:
                survivor.process.send_signal(signal.SIGSTOP)
            processes.append(await launch(PROGRAM, tmp_path / "member-2"))
            await processes[-1].wait_for(is_("imported"))
            for survivor in survivors:
                survivor.process.send_signal(signal.SIGCONT)
            await survivors[0].wait_for(is_("trained"))
    finally:
        load.kill()
        await load.wait()

    steps = [event["shares"] for event in survivors[0].steps()]
    assert sum(len(shares) == 3 for shares in steps[15:]) >= 20, "the restarted trainer joined too late"
    earned, equal = defaultdict[str, float](float), defaultdict[str, float](float)
    for shares in steps:
        for peer, samples in shares.items():
            earned[peer] += samples
            equal[peer] += spec.global_batch / len(shares)
    pay = [earned[peer] / equal[peer] for peer in earned]
    assert max(pay) <= 1.15 * min(pay), steps
