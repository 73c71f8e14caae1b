"""Swarm member subprocess without a chain: `python -m tests.support.training.training_process OPTIONS.json`."""

import asyncio
import hashlib
import json
import sys
from pathlib import Path
from typing import Any

from hydra_node.allreduce.core.log import Entry
from hydra_node.allreduce.core.policy import TRUSTED_PEERS
from hydra_node.allreduce.core.workload import CommittedStep
from hydra_node.allreduce.options import CollectiveOptions
from hydra_node.allreduce.runtime.driver import Collective
from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.engine.program import load_program
from hydra_node.compute.engine.state import TrainState
from hydra_node.compute.engine.workload import StepReport, TrainingWorkload, WorkerOptions
from hydra_node.compute.spec import parse
from hydra_node.p2p.host import Host
from hydra_node.runner.journal import Journal
from hydra_node.trainer.session import step_metrics
from tests.support.training.digits import digits_samples
from tests.support.training.positions import trained_positions


def report(kind: str, **values: Any) -> None:
    sys.stdout.write(json.dumps({"event": kind, **values}) + "\n")
    sys.stdout.flush()


def observe(step: StepReport) -> None:
    report("step", **step_metrics(step))


def save(workload: TrainingWorkload, path: Path) -> None:
    path.write_bytes(workload.training.parameters.tobytes())


async def main(options: dict[str, Any]) -> None:
    report("imported")
    spec = parse(options["spec"].encode())
    folder = Path(options["program"])
    program = await asyncio.to_thread(lambda: load_program(spec, folder.iterdir()))
    samples = digits_samples(0, options["count"])
    swarm = hashlib.sha256(options["swarm"].encode()).digest()
    async with Host.start(
        Path(options["folder"]), listen=options.get("listen", "127.0.0.1:0"), bootstrap=options["bootstrap"]
    ) as host:
        worker = WorkerOptions(options.get("cpu_limit", 1.0))
        journal = Journal(Path(options["folder"], "journal"))

        def record(step: CommittedStep, _state: TrainState) -> None:
            journal.add_step(1, (), Entry(step.record, step.commit_proof))

        with TrainingWorkload(
            FlatModel.of(program), samples, host.peer_id, options=worker, observer=observe
        ) as workload:
            workload.on_applied = record
            members = CollectiveOptions(
                min_members=options["members"], clip_slack=spec.clip, min_timeout=60.0, failure_timeout=60.0
            )
            await Collective(host.node, host.identity, swarm, workload, members, policy=TRUSTED_PEERS).run(spec.steps)
            parameters = hashlib.sha256(workload.training.parameters.tobytes()).hexdigest()
            sampler_state = workload.training.sampler_state
            report(
                "trained",
                digest=workload.training.digest().hex(),
                parameters=parameters,
                cursor=sampler_state.cursor,
                counted=trained_positions(sampler_state),
                credited=sampler_state.credited,
                me=host.peer_id,
            )
            save(workload, Path(options["folder"], "parameters.f4"))


if __name__ == "__main__":
    asyncio.run(main(json.loads(Path(sys.argv[1]).read_text(encoding="utf-8"))))
