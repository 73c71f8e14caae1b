"""The CPU time that a trainer spends around the gradient of one step.

    python -m benchmarks.step_cost [--codec int4] [--optimizer muon] [--layers 32] [--members 4] [--json OUT]

The trained weights are the adapters of rank 8 of Llama-3.1-8B, 21 million in all. The members of a paid swarm run in
this process, and talk through TLS on the loopback interface. Each rounds, hashes, signs and sends its gradient, sums
its shard, votes, updates its weights, hashes its state, and writes the step to its journal.

The gradient is a constant, so the figure leaves out the model, and the copies to and from its sandbox. It also leaves
out the journal's checkpoints, which are minutes apart. The first step is not counted.
"""

import argparse
import asyncio
import contextlib
import itertools
import math
import tempfile
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import numpy as np

from benchmarks.support import result
from hydra_node.allreduce.core.log import Entry
from hydra_node.allreduce.core.policy import Roster
from hydra_node.allreduce.core.workload import CommittedStep
from hydra_node.allreduce.options import CollectiveOptions
from hydra_node.allreduce.runtime.driver import Collective
from hydra_node.allreduce.tensor.codec import CODECS
from hydra_node.compute.data.samples import Samples
from hydra_node.compute.engine.model import Gradient, Model
from hydra_node.compute.engine.state import TrainState
from hydra_node.compute.engine.workload import TrainingWorkload
from hydra_node.compute.spec import EngineSpec
from hydra_node.p2p import tasks
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.runner.journal import Journal
from hydra_node.system import allocator

MODE = result.Mode.PAID
RANK, WIDTH, KEYS, INNER = 8, 4096, 1024, 14_336
PROJECTIONS = [(WIDTH, WIDTH)] * 2 + [(WIDTH, KEYS)] * 2 + [(WIDTH, INNER)] * 2 + [(INNER, WIDTH)]
PATIENCE = 600.0  # seconds, since all members share this machine


class ConstantModel(Model):
    """A model that has adapters of some `shapes`, and whose gradient costs one copy."""

    device = "cpu"

    def __init__(self, spec: EngineSpec, shapes: dict[str, tuple[int, int]], seed: int) -> None:
        manifest = SimpleNamespace(granularity=1, sample_buckets=b"")
        program = SimpleNamespace(spec=spec, manifest=manifest, shapes=lambda: shapes, frozen_share=float)
        super().__init__(cast(Any, program), np.zeros(spec.parameters, np.float32), threads=1)
        self._slope = np.random.default_rng(seed).standard_normal(spec.parameters, np.float32)

    def gradient(self, samples: object) -> Gradient:
        return Gradient(self._slope.copy(), 0.0, np.zeros(1, np.float32))

    def micro_gradient(self, batch: object) -> Gradient:
        return self.gradient(batch)


def adapter_shapes(layers: int) -> dict[str, tuple[int, int]]:
    shapes = {}
    for number, (inputs, outputs) in enumerate(PROJECTIONS * layers):
        shapes |= {f"{number}.lora_A": (RANK, inputs), f"{number}.lora_B": (outputs, RANK)}
    return shapes


async def measure(spec: EngineSpec, shapes: dict[str, tuple[int, int]], folder: Path) -> list[float]:
    """Train for the steps of `spec`, and return one member's CPU seconds in each but the first."""
    members = spec.global_batch
    applied: list[float] = []
    # Nobody begins a step before all have ended the last, so that the times of two steps do not mix.
    options = CollectiveOptions(
        codec=spec.codec, clip_slack=spec.clip, grace=PATIENCE, min_timeout=PATIENCE, failure_timeout=PATIENCE
    )

    async def train(number: int, node: PeerNode, roster: Roster) -> None:
        def record(step: CommittedStep, _state: TrainState) -> None:
            journal.add_step(1, (), Entry(step.record, step.commit_proof, step.result))

        journal, samples = Journal(folder / str(number)), Samples({"index": np.arange(members)})
        with TrainingWorkload(ConstantModel(spec, shapes, number), samples, node.peer_id) as workload:
            workload.on_applied = record
            await Collective(
                node,
                node.identity,
                b"step cost",
                workload,
                options,
                policy=roster,
                on_commit=lambda _step: applied.append(time.process_time()),
                may_start=lambda step: len(applied) >= step * members,
            ).run(spec.steps, state_digest=workload.training.digest())

    async with contextlib.AsyncExitStack() as stack:
        nodes: list[PeerNode] = []
        for _ in range(members):
            known = [each.address for each in nodes if each.address]
            starting = PeerNode.start(Identity.generate(), "127.0.0.1", bootstrap=known)
            nodes.append(await stack.enter_async_context(starting))
        roster = Roster(tuple(sorted(node.peer_id for node in nodes)))
        await asyncio.gather(*(train(number, node, roster) for number, node in enumerate(nodes)))
    return [(end - start) / members for start, end in itertools.pairwise(applied[members - 1 :: members])]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--codec", choices=CODECS, default="int4")
    parser.add_argument("--optimizer", choices=("adamw", "muon"), default="muon")
    parser.add_argument("--layers", type=int, default=32)
    parser.add_argument("--members", type=int, default=4)
    parser.add_argument("--steps", type=int, default=4)
    parser.add_argument("--json", type=Path, help="write the results to this file")
    options = parser.parse_args()
    MODE.announce()
    allocator.retain_freed_memory()
    shapes = adapter_shapes(options.layers)
    spec = EngineSpec.make(
        dataset="none",
        parameters=sum(map(math.prod, shapes.values())),
        optimizer={"name": options.optimizer, "lr": 1e-3},
        global_batch=options.members,
        steps=options.steps,
        seed=0,
        shares="equal",
        codec=options.codec,
        max_grad_norm=1.0,
    )
    with tempfile.TemporaryDirectory() as folder:
        seconds = tasks.run(measure(spec, shapes, Path(folder)))
    case = f"{spec.parameters:,} weights, {options.codec}, {options.optimizer}"
    print(f"{case}: {np.median(seconds):.2f} CPU seconds")
    result.write(options.json, "step_cost", [result.row(case, "hydra", "cpu_seconds", "s", seconds)], (), mode=MODE)


if __name__ == "__main__":
    main()
