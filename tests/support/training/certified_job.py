"""A certified job without a chain, in which a test decides what is false. It comes with kept checkpoints."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

import numpy as np

from hydra_node.allreduce.core import record
from hydra_node.chain.bindings.structs import Certificate
from hydra_node.compute.engine.program import Program
from hydra_node.compute.engine.state import TrainState
from hydra_node.compute.inputs import open_samples
from hydra_node.datasets import sharded
from hydra_node.datasets.columns import Column
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.protocol.jobs.certified_head import Certification, CertifiedHead
from hydra_node.protocol.jobs.segments import encode_segment
from hydra_node.runner import verification
from hydra_node.runner.checkpoints import KeptCheckpoints
from hydra_node.runner.verification import CertifiedJob, StartWorker
from tests.support.training.programs import mlp_program, publish
from tests.support.validator.scripted_swarm import SWARM, Swarm, identities, negated, wallet_of

STEPS = 24
SEGMENT_STEPS = 8
KEPT_STEPS = (5, 8, 13, 19, STEPS)


def published_program(ipfs: IpfsClient, **fields: Any) -> Program:
    columns = [Column("X", "array", shape=(6,), dtype="float32"), Column("y", "category", "label", names=("a", "b"))]
    features = np.random.default_rng(0).random((200, 6), np.float32)
    dataset = sharded.write(ipfs, columns, ({"X": x, "y": int(x[0] > 0.5)} for x in features), license_name="MIT")
    return publish(ipfs, mlp_program((6,), (5,), 2, dataset=str(dataset), global_batch=8, steps=STEPS, **fields))


@dataclass(frozen=True)
class ScriptedJob:
    certified: CertifiedJob
    kept: KeptCheckpoints
    saved: KeptCheckpoints

    @classmethod
    def train(
        cls, ipfs: IpfsClient, program: Program, folder: Path, false: Collection[int] = (), swapped: int | None = None
    ) -> Self:
        """Train with a false gradient in each `false` step, and replace the state before the step `swapped`."""
        samples, _ = open_samples(ipfs, program).split(program.spec)
        swarm = Swarm(program, samples, identities(2))
        kept = KeptCheckpoints(folder / "kept")
        certifications = []
        for first in range(0, STEPS, SEGMENT_STEPS):
            steps = []
            for step in range(first, first + SEGMENT_STEPS):
                steps.append(swarm.step({swarm.peers[0]: negated} if step in false else {}).signed)
                if swarm.state.step == swapped:
                    swarm.state.parameters[:] *= 2
                if swarm.state.step in KEPT_STEPS:
                    kept.add(swarm.state)
            cid = str(ipfs.add(encode_segment(steps)))
            certificate = Certificate(swarm.state.step, record.digest(steps[-1].record), swarm.state.digest(), cid)
            certifications.append(Certification(1, first, certificate, 1))
        head = CertifiedHead(certifications=tuple(certifications))
        wallets = {peer: wallet_of(peer) for peer in swarm.peers}
        certified = CertifiedJob(program.spec, swarm.model, samples, head, wallets, {1: SWARM}, ipfs)
        return cls(certified, kept, KeptCheckpoints(folder / "saved"))

    def plan(self) -> verification.StretchReplay:
        start = self.certified.latest_state(self.saved, STEPS) or TrainState.initial(self.certified.model.program)
        planned = verification.plan_stretches(self.certified, start, STEPS, self.kept)
        return verification.StretchReplay(self.certified, planned, self.saved)


async def first_false_step(replay: verification.StretchReplay, workers: Sequence[StartWorker] = ()) -> int | None:
    """Run a replay on workers, check the state that it returns, and return the number of the false step, if any."""
    state, false_step = await replay.run(workers)
    number = None if false_step is None else false_step.accused_part.step.record.step
    assert state.step == (STEPS if number is None else number)
    assert replay.certified.is_certified(state)
    return number
